//! The authentication plugins that a server can ask for. Our test servers don't include them, so a script responds.

use std::{
    io::{Read, Write},
    net::TcpListener,
    panic,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use crate::common::*;

const GREETING: &[u8] =
    b"\x0a5.5.5-11.8.0-MariaDB\0\x01\0\0\0nonce...\0\xfe\xf7\x2d\x02\0\xff\x81\x15\0\0\0\0\0\0\0\0\0\0\
      more nonce..\0mysql_native_password\0";

const SUCCESS: &[u8] = b"\0\0\0\x02\0\0\0";

const PARSEC_SALT: &[u8] = b"\x01P\0eighteen byte salt";

/// Starts a server that asks one client for `plugin`, sends its `challenges`, and accepts the login. Returns its URL.
fn ask_for(plugin: &str, challenges: &'static [&[u8]]) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("mysql://app:secret@{}/shop?ssl-mode=disabled", listener.local_addr()?);
    let switch: Vec<u8> = [b"\xfe", plugin.as_bytes(), b"\0", &[b'n'; 32]].concat();
    thread::spawn(move || {
        let (mut client, _) = listener.accept()?;
        let packets = [&[GREETING, &switch], challenges, &[SUCCESS]].concat();
        for (packet, number) in packets.into_iter().zip((0..).step_by(2)) {
            client.write_all(&[&[u8::try_from(packet.len())?, 0, 0, number], packet].concat())?;
            let mut header = [0; 4];
            client.read_exact(&mut header)?;
            client.read_exact(&mut vec![0; u16::from_le_bytes([header[0], header[1]]).into()])?;
        }
        anyhow::Ok(())
    });
    Ok(url)
}

/// A panic in the client library would abort an application that is built with `panic = "abort"`.
#[tokio::test]
async fn an_unsupported_plugin_is_rejected_without_a_panic() -> Result<()> {
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        HAS_PANICKED.fetch_or(info.location().is_some_and(|at| at.file().contains("mysql_")), Relaxed);
        report(info);
    }));
    for url in [
        ask_for("client_ed25519", &[])?,
        ask_for("parsec", &[PARSEC_SALT])?,
        ask_for("sha256_password", &[])?,
    ] {
        assert_rejected(connect(&url).await, ErrorKind::Auth, "unsupported kind of authentication");
    }
    ensure!(!HAS_PANICKED.load(Relaxed), "the client library has panicked");
    Ok(())
}
