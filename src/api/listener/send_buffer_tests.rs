//! Tests with HTTP/1.1 clients that read responses slowly or not at all.

use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::*;

const MIB: usize = 1 << 20;
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";

/// Serves a connection on which every response has this body. The client's side buffers 4 KiB.
fn serve_body(
    body: impl Fn() -> Body + Send + Sync + 'static,
) -> (DuplexStream, watch::Sender<bool>, JoinHandle<()>) {
    let (client, server) = duplex(4 << 10);
    let (running, stop) = watch::channel(false);
    let handler: Handler = Arc::new(move |_request| {
        let answer = http::Response::new(body());
        Box::pin(async move { answer })
    });
    let context = ConnectionContext { handler, timeouts: HttpTimeouts::default(), stop, address: None };
    (client, running, tokio::spawn(serve_http(server, false, ClientInfo::new(None, None), context)))
}

#[tokio::test(start_paused = true)]
async fn unread_responses_are_dropped_after_a_timeout() {
    let (mut client, _running, serving) = serve_body(|| Body::from(vec![b'x'; MIB]));
    let started = Instant::now();
    client.write_all(REQUEST).await.unwrap();
    client.read_u8().await.unwrap();
    serving.await.unwrap();
    assert!((30..40).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn slow_clients_receive_the_whole_response() {
    // The timeout is 30 seconds for a body in memory, and longer for a streamed one.
    let whole: fn() -> Body = || Body::from(vec![b'x'; MIB]);
    let streamed: fn() -> Body = || {
        let (chunks, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            for _ in 0..16 {
                // The response may also be slow.
                sleep(Duration::from_secs(400)).await;
                chunks.send(Ok(Bytes::from(vec![b'x'; MIB / 16]))).await.unwrap();
            }
        });
        Body::from_stream(upload::stream(receiver))
    };
    for (body, pause_s) in [(whole, 10), (streamed, 100)] {
        let (mut client, _running, _serving) = serve_body(body);
        let started = Instant::now();
        client.write_all(REQUEST).await.unwrap();
        let (mut read, mut buffer) = (0, vec![0; MIB / 32]);
        while read < MIB {
            let more = client.read(&mut buffer).await.unwrap();
            assert!(more > 0, "the connection ended after {read} bytes and {:?}", started.elapsed());
            read += more;
            if read % (MIB / 32) < more {
                sleep(Duration::from_secs(pause_s)).await;
            }
        }
        assert!(started.elapsed() > HttpTimeouts::default().idle, "{:?}", started.elapsed());
    }
}
