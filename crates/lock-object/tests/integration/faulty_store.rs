//! A minimal S3 server that has one of the bugs that real stores have had in their conditional writes.

use std::{collections::HashMap, io, net::SocketAddr};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// As in MinIO 2024-02.
    IgnoresIfNoneMatch,
    IgnoresIfMatch,
    RejectsEveryETag,
    /// As in SeaweedFS 4.09, concurrent updates all pass the check before any of them is applied. To make that
    /// deterministic, updates count as concurrent until the object is next read.
    ChecksBeforeWriting,
}

struct Store {
    bug: Bug,
    objects: HashMap<String, Object>,
    writes: u64,
}

#[derive(Default)]
struct Object {
    content: String,
    etag: String,
    last_read_etag: String,
}

/// Serves one request at a time, until the caller's runtime shuts down.
pub(crate) async fn start(bug: Bug, objects: &[(&str, &str)]) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address: SocketAddr = listener.local_addr()?;
    let mut store = Store { bug, objects: HashMap::new(), writes: 0 };
    for (path, content) in objects {
        store.put(path, (*content).to_owned(), &HashMap::new());
    }
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // An error means that the client has cancelled its request.
            let _ = store.serve(BufReader::new(stream)).await;
        }
    });
    Ok(address)
}

impl Store {
    async fn serve(&mut self, mut stream: BufReader<TcpStream>) -> io::Result<()> {
        let mut head = String::new();
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        let headers: HashMap<&str, &str> = head.lines().filter_map(|line| line.split_once(": ")).collect();
        let length: u64 = headers.get("content-length").map_or(0, |length| length.parse().unwrap());
        let mut content = String::new();
        (&mut stream).take(length).read_to_string(&mut content).await?;

        let path: &str = head.split(' ').nth(1).unwrap_or_default();
        let (status, body): (u16, String) = if head.starts_with("PUT") {
            (self.put(path, content, &headers), String::new())
        } else {
            self.get(path)
        };
        let etag: &str = self.objects.get(path).map_or("", |object| &object.etag);
        let response = format!(
            "HTTP/1.1 {status} -\r\netag: {etag}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(response.as_bytes()).await
    }

    fn get(&mut self, path: &str) -> (u16, String) {
        let Some(object) = self.objects.get_mut(path) else {
            return (404, "<Code>NoSuchKey</Code>".to_owned());
        };
        object.last_read_etag.clone_from(&object.etag);
        (200, object.content.clone())
    }

    fn put(&mut self, path: &str, content: String, headers: &HashMap<&str, &str>) -> u16 {
        let found: Option<&Object> = self.objects.get(path);
        let is_accepted = match (headers.get("if-match"), self.bug) {
            (None, Bug::IgnoresIfNoneMatch) | (Some(_), Bug::IgnoresIfMatch) => true,
            (None, _) => found.is_none(),
            (Some(_), Bug::RejectsEveryETag) => false,
            (Some(etag), Bug::ChecksBeforeWriting) => {
                found.is_some_and(|object| object.last_read_etag == *etag)
            }
            (Some(etag), _) => found.is_some_and(|object| object.etag == *etag),
        };
        if !is_accepted {
            return 412;
        }
        self.writes += 1;
        let object: &mut Object = self.objects.entry(path.to_owned()).or_default();
        (object.content, object.etag) = (content, format!("\"{}\"", self.writes));
        200
    }
}
