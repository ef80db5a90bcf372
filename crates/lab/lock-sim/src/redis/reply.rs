//! Encodes replies and parses commands in RESP, the Redis protocol.

pub(crate) use test_cluster::resp::Value as Reply;

/// A binary-safe Redis string.
pub(crate) type Bytes = Vec<u8>;

/// Returns a bulk string reply.
pub(crate) fn text(text: impl Into<Bytes>) -> Reply {
    Reply::Bulk(text.into())
}

pub(crate) fn ok() -> Reply {
    Reply::Status("OK".to_owned())
}

/// Appends the encoding of `reply` to `buffer`.
pub(crate) fn write(reply: &Reply, buffer: &mut Bytes) {
    let mut line = |kind: char, text: &str| buffer.extend(format!("{kind}{text}\r\n").bytes());
    match reply {
        Reply::Nil => line('$', "-1"),
        Reply::Int(number) => line(':', &number.to_string()),
        Reply::Status(text) => line('+', text),
        Reply::Error(text) => line('-', text),
        Reply::Bulk(text) => {
            line('$', &text.len().to_string());
            buffer.extend_from_slice(text);
            buffer.extend_from_slice(b"\r\n");
        }
        Reply::Array(items) => {
            line('*', &items.len().to_string());
            items.iter().for_each(|item| write(item, buffer));
        }
    }
}

/// Formats a reply for the trace.
pub(crate) fn display(reply: &Reply) -> String {
    match reply {
        Reply::Nil => "nil".to_owned(),
        Reply::Int(number) => number.to_string(),
        Reply::Bulk(text) => shortened(text),
        Reply::Status(text) | Reply::Error(text) => text.clone(),
        Reply::Array(items) => format!("[{}]", items.iter().map(display).collect::<Vec<_>>().join(", ")),
    }
}

/// Shortens a string for the trace. The first digits of an owner ID are enough to identify it.
pub(crate) fn shortened(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    match text.split_at_checked(32) {
        Some((owner, rest)) if owner.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            format!("{}…{rest}", &owner[..4])
        }
        _ => text.chars().take(80).collect(),
    }
}

/// Removes a complete command from the front of the received bytes.
pub(crate) fn take_command(received: &mut Bytes) -> Option<Vec<Bytes>> {
    let mut rest = &received[..];
    let count = take_number(&mut rest, b'*')?;
    let args = (0..count).map(|_| {
        let length = take_number(&mut rest, b'$')?;
        let (arg, tail) = rest.split_at_checked(length)?;
        rest = tail.get(2..)?;
        Some(arg.to_vec())
    });
    let args: Vec<_> = args.collect::<Option<_>>()?;
    let taken = received.len() - rest.len();
    received.drain(..taken);
    Some(args)
}

fn take_number(rest: &mut &[u8], kind: u8) -> Option<usize> {
    let end = rest.windows(2).position(|pair| pair == b"\r\n")?;
    let line = &rest[..end];
    let tail = &rest[end + 2..];
    assert_eq!(line[0], kind, "clients send arrays of bulk strings");
    *rest = tail;
    std::str::from_utf8(&line[1..]).ok()?.parse().ok()
}
