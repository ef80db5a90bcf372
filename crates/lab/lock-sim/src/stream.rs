//! The client's side of a connection.

use std::{
    future, io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::network;

/// An open connection, by its number.
#[derive(Debug)]
pub(crate) struct Stream(usize);

impl Stream {
    pub(crate) async fn connect(process: usize, server: usize) -> io::Result<Self> {
        let stream = Self(network::with(|network| network.connect(process, server)));
        future::poll_fn(|context| {
            network::with(|network| {
                let connection = &mut network.connections[stream.0];
                if connection.is_reset {
                    return Poll::Ready(Err(io::Error::from(io::ErrorKind::ConnectionRefused)));
                }
                connection.waker = Some(context.waker().clone());
                if connection.is_open { Poll::Ready(Ok(())) } else { Poll::Pending }
            })
        })
        .await?;
        Ok(stream)
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        network::with(|network| {
            let connection = &mut network.connections[self.0];
            if !connection.at_client.is_empty() {
                let count = connection.at_client.len().min(buffer.remaining());
                connection.at_client.drain(..count).for_each(|byte| buffer.put_slice(&[byte]));
            } else if connection.is_reset {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            } else {
                connection.waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        network::with(|network| {
            if network.connections[self.0].is_reset {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            network.write(self.0, data);
            Poll::Ready(Ok(data.len()))
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // Drop the waker outside the borrow, because it may hold the last reference to a task.
        let waker = network::with(|network| {
            network.close(self.0);
            network.connections[self.0].waker.take()
        });
        drop(waker);
    }
}
