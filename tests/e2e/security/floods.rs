//! Denial of service by unauthenticated clients: the memory of a node stays bounded, and clients
//! from other addresses are served.
//!
//! The attackers connect from 127.0.0.2, the honest client from 127.0.0.3. The nodes use 127.0.0.1.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use crate::common::{one_node, ready_cluster, test_size, time_limit};
use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::Empty;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use keystead_chaos::{Client, Cluster, client::connect, process::resident_kib, raw, wait};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::pki_types::ServerName;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

const CROWD: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
const HONEST: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 3));
const CHALLENGE: &str = "sys/storage/raft/bootstrap/challenge";
const ANSWER: &str = "sys/storage/raft/bootstrap/answer";

/// A client that reads and writes continuously, with a new connection every five rounds.
/// The test fails if a request fails.
struct ContinuousClient {
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<(u32, Duration)>,
}

impl ContinuousClient {
    /// Starts the client. Each request must complete within `patience`.
    fn begin(client: &Client, patience: Duration) -> Self {
        let client = client.clone().with_source_address(HONEST).with_timeout(patience);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let (mut rounds, mut worst) = (0, Duration::ZERO);
            while !stopped.load(Ordering::Acquire) {
                let client = client.clone().with_new_connections();
                for n in 0..5 {
                    let began = Instant::now();
                    let body = json!({ "data": { "n": n } });
                    client.call("POST", "secret/data/honest", Some(&body)).await.unwrap().ok().unwrap();
                    client.call("GET", "secret/data/honest", None).await.unwrap().ok().unwrap();
                    worst = worst.max(began.elapsed());
                }
                rounds += 1;
            }
            (rounds, worst)
        });
        Self { stop, task }
    }

    /// Stops the client and prints its slowest round.
    async fn end(self, what: &str) {
        self.stop.store(true, Ordering::Release);
        let (rounds, worst) = self.task.await.unwrap();
        eprintln!("{what}: {rounds} rounds of an honest client, the slowest put and get {worst:?}");
        assert!(rounds > 0, "{what}: the honest client was never served");
    }
}

/// Resident memory of a node at the start of a measurement.
struct Memory {
    pid: u32,
    before_kib: u64,
}

impl Memory {
    fn of(pid: u32) -> Self {
        Self { pid, before_kib: resident_kib(pid).unwrap() }
    }

    fn grown_kib(&self) -> u64 {
        resident_kib(self.pid).unwrap().saturating_sub(self.before_kib)
    }

    fn grew_at_most(&self, mib: u64, what: &str) {
        assert_growth(self.grown_kib(), mib, what);
    }

    /// Like [`grew_at_most`](Self::grew_at_most), but checks the highest value while `work` runs.
    async fn grows_at_most_during<T>(&self, mib: u64, what: &str, work: impl Future<Output = T>) -> T {
        let (mut work, mut most) = (pin!(work), 0);
        let mut look = tokio::time::interval(Duration::from_millis(20));
        loop {
            tokio::select! {
                done = work.as_mut() => {
                    assert_growth(most.max(self.grown_kib()), mib, what);
                    return done;
                }
                _ = look.tick() => most = most.max(self.grown_kib()),
            }
        }
    }
}

fn assert_growth(grown_kib: u64, mib: u64, what: &str) {
    eprintln!("{what}: {grown_kib} KiB more");
    assert!(grown_kib <= mib << 10, "{what}: {grown_kib} KiB more, {mib} MiB are allowed");
}

/// Lowest resident memory within three seconds.
/// The allocator returns unused memory after two seconds.
async fn lowest_kib(pid: u32) -> u64 {
    let mut look = tokio::time::interval(Duration::from_millis(100));
    let mut lowest = u64::MAX;
    for _ in 0..30 {
        look.tick().await;
        lowest = lowest.min(resident_kib(pid).unwrap());
    }
    lowest
}

/// Opens a TLS connection from the attackers' address.
async fn crowd_tls(cluster: &Cluster, to: SocketAddr) -> std::io::Result<TlsStream<TcpStream>> {
    crowd_tls_with_alpn(cluster, to, b"http/1.1").await
}

async fn crowd_tls_with_alpn(
    cluster: &Cluster,
    to: SocketAddr,
    protocol: &[u8],
) -> std::io::Result<TlsStream<TcpStream>> {
    let tcp = connect(Some(CROWD), to).await?;
    let name = ServerName::IpAddress(to.ip().into());
    let mut tls = (*cluster.tls()).clone();
    tls.alpn_protocols = vec![protocol.to_vec()];
    TlsConnector::from(Arc::new(tls)).connect(name, tcp).await
}

/// Opens connections that send `first` and then stay idle.
async fn crowd_tcp(to: SocketAddr, count: usize, first: &[u8]) -> Vec<TcpStream> {
    // The usual soft limit is 1,024 open files.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let mut held = Vec::new();
    for _ in 0..count {
        let mut stream = connect(Some(CROWD), to).await.unwrap();
        // The server may already have closed the connection. The tests count that separately.
        drop(stream.write_all(first).await);
        held.push(stream);
    }
    held
}

/// Number of connections that the server has closed.
fn closed(streams: &[TcpStream]) -> usize {
    let mut byte = [0];
    streams.iter().filter(|stream| matches!(stream.try_read(&mut byte), Ok(0))).count()
}

async fn metric(cluster: &Cluster, name: &str) -> u64 {
    let path = "sys/metrics?format=prometheus";
    let answer = cluster.at(0).client().with_source_address(HONEST).call("GET", path, None).await.unwrap();
    let text = answer.text();
    let line = text.lines().find(|line| line.split([' ', '{']).next() == Some(name));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or(0)
}

/// Fills the buffers that a node needs anyway, so that they do not count as growth.
async fn warm_up(cluster: &Cluster) {
    let body = json!({ "data": { "a": "x".repeat(16 << 10) } });
    let client = cluster.at(0).client();
    let calls = (0..16).map(|_| client.call("POST", "secret/data/warm", Some(&body)));
    for answer in join_all(calls).await {
        answer.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_open_connections_are_limited() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (node, api) = (cluster.at(0), cluster.at(0).api());
    warm_up(&cluster).await;
    let memory = Memory::of(node.pid());
    let honest = ContinuousClient::begin(&node.client(), time_limit(Duration::from_secs(3)));

    // At most 512 connections per address may be in their handshake. The server closes all others.
    let silent = crowd_tcp(api, 1_500, b"").await;
    let stalled = crowd_tcp(api, 1_500, b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03").await;
    let told = || match (closed(&silent) + closed(&stalled), 3_000 - 512) {
        (closed, refused) if closed >= refused => Ok(()),
        (closed, _) => Err(format!("{closed} closed")),
    };
    wait::until_now("2,488 refusals", Duration::from_secs(5), told).await.unwrap();
    assert!(metric(&cluster, "keystead_api_connections_refused").await >= 2_488);
    memory.grew_at_most(32, "3,000 half-open connections");
    drop((silent, stalled));

    // Requests with endless headers.
    let mut slow = Vec::new();
    for _ in 0..200 {
        let Ok(mut stream) = crowd_tls(&cluster, api).await else { continue };
        let head = format!("GET /v1/sys/health HTTP/1.1\r\nHost: x\r\nX-Slow: {}", "y".repeat(30_000));
        drop(stream.write_all(head.as_bytes()).await);
        slow.push(stream);
    }
    assert!(slow.len() > 150, "{} connections", slow.len());
    for stream in &mut slow {
        drop(stream.write_all(b"y").await);
    }
    memory.grew_at_most(64, "200 requests with 30 KB of headers that do not end");
    honest.end("half-open connections").await;
    let log = node.log();
    let told = log.lines().filter(|line| line.contains("refused connections")).count();
    assert!((1..=5).contains(&told), "{told} lines about 2,488 refusals");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_and_large_bodies_are_limited() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (node, api) = (cluster.at(0), cluster.at(0).api());
    warm_up(&cluster).await;
    let memory = Memory::of(node.pid());
    let honest = ContinuousClient::begin(&node.client(), time_limit(Duration::from_secs(3)));
    let begin = async |path: &str, promised: usize, sent: usize| {
        let mut stream = crowd_tls(&cluster, api).await.unwrap();
        let token = &cluster.keys().root_token;
        let head = format!(
            "POST /v1/{path} HTTP/1.1\r\nHost: x\r\nX-Vault-Token: {token}\r\nContent-Length: {promised}\r\n\r\n{{\"a\":\""
        );
        drop(stream.write_all(head.as_bytes()).await);
        let piece = vec![b'x'; 64 << 10];
        for _ in 0..sent / piece.len() {
            if tokio::time::timeout(Duration::from_secs(5), stream.write_all(&piece)).await.is_err() {
                break;
            }
        }
        stream
    };

    // Bodies that announce 32 MiB and send single bytes.
    let mut slow = Vec::new();
    for _ in 0..100 {
        slow.push(begin("sys/tools/hash", 32 << 20, 64 << 10).await);
    }
    for _ in 0..3 {
        for stream in &mut slow {
            drop(stream.write_all(b"x").await);
        }
    }
    memory.grew_at_most(48, "100 bodies of 32 MiB of which 64 KiB came");

    // Bodies that arrive almost completely. One address may have 64 MiB of them in flight.
    let mut large = Vec::new();
    for _ in 0..6 {
        large.push(begin("sys/tools/hash", 32 << 20, 24 << 20).await);
    }
    let mut refused = 0;
    for stream in &mut large {
        let mut answer = vec![0; 64];
        let read = tokio::time::timeout(Duration::from_millis(200), stream.read(&mut answer)).await;
        // The client sees a 503 or a closed connection, because the server does not read the rest
        // of a refused body.
        refused += usize::from(read.is_ok());
    }
    assert!((4..6).contains(&refused), "{refused} of 6 times 24 MiB were refused");
    // Clients from other addresses can still send the largest allowed body.
    let body = Bytes::from(format!("{{\"input\":\"{}\"}}", "QUFB".repeat(1 << 20)));
    let other = node.client().with_source_address(HONEST).with_timeout(Duration::from_secs(30));
    let answer = other.send("POST", "/v1/sys/tools/hash", body, &[]).await.unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text());
    drop((slow, large));

    // A body that is larger than any engine can store is refused before it is received.
    let mut stream = begin("secret/data/large", 16 << 20, 0).await;
    let mut answer = vec![0; 64];
    let read = stream.read(&mut answer).await.unwrap();
    assert_eq!(raw::status(&answer[..read]), Some(413));
    memory.grew_at_most(256, "and 144 MiB of bodies at once");
    honest.end("slow bodies").await;
}

/// One JSON document of about `size` bytes for each way to make a parser expensive.
fn json_bombs(size: usize) -> Vec<(&'static str, String)> {
    let many = |unit: &str| unit.repeat(size / unit.len());
    vec![
        ("arrays in arrays", format!("{{\"data\":{}", many("["))),
        ("objects in objects", many("{\"a\":")),
        ("strings", format!("{{\"data\":[{}\"\"]}}", many("\"\","))),
        ("empty objects", format!("{{\"data\":[{}{{}}]}}", many("{},"))),
        ("one number", format!("{{\"data\":{}}}", many("9"))),
        ("exponents", format!("{{\"data\":[{}1]}}", many("1e999999999,"))),
        ("one key", format!("{{{}\"k\":1}}", many("\"k\":1,"))),
        ("one long key", format!("{{\"{}\":1}}", many("k"))),
        ("escapes", format!("{{\"data\":\"{}\"}}", many("\\u0041"))),
        ("spaces", format!("{{{}}}", many(" "))),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_bombs_and_huge_headers_are_refused() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    warm_up(&cluster).await;
    let memory = Memory::of(node.pid());
    let honest = ContinuousClient::begin(&node.client(), time_limit(Duration::from_secs(3)));
    let crowd = node.client().with_source_address(CROWD).with_timeout(Duration::from_secs(30));
    for (name, body) in json_bombs(4 << 20) {
        let body = Bytes::from(body);
        let calls = (0..4).map(|_| crowd.send("POST", "/v1/secret/data/bomb", body.clone(), &[]));
        for answer in join_all(calls).await {
            let answer = answer.unwrap();
            let fits = name == "spaces" && answer.status == 400;
            assert!(fits || [400, 413, 503].contains(&answer.status), "{name}: {}", answer.status);
            assert!(answer.text().len() < 1_000, "{name}: the response echoes the body");
        }
    }
    assert_eq!(node.get("bomb").await.unwrap(), None);
    memory.grew_at_most(128, "four bombs of 4 MiB at a time, ten kinds");

    let crowd = crowd.without_token();
    let token = "t".repeat(60_000);
    let many: Vec<(String, String)> = (0..2_000).map(|n| (format!("X-{n}"), "y".repeat(1_000))).collect();
    let many: Vec<(&str, &str)> = many.iter().map(|(name, value)| (&**name, &**value)).collect();
    for _ in 0..50 {
        // The server may close the connection before all headers are sent, or respond with 431.
        if let Ok(answer) = crowd.send("GET", "/v1/secret/data/a", Bytes::new(), &many).await {
            assert_eq!(answer.status, 431);
        }
        let answer = crowd.send("GET", "/v1/secret/data/a", Bytes::new(), &[("X-Vault-Token", &token)]).await;
        assert!(answer.is_err() || [403, 431].contains(&answer.unwrap().status));
    }
    memory.grew_at_most(128, "and 50 requests with 2 MB of headers");
    honest.end("bombs").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_for_expanding_bodies_is_limited() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    warm_up(&cluster).await;
    let memory = Memory::of(node.pid());
    let honest = ContinuousClient::begin(&node.client(), time_limit(Duration::from_secs(3)));
    let crowd = node.client().with_source_address(CROWD).with_timeout(Duration::from_secs(60));
    // 48,000 maps in 290 KB pass every limit for a single body. Each map takes 640 bytes of memory.
    let deep = format!("{}1{}", "{\"a\":".repeat(400), "}".repeat(400));
    let body = Bytes::from(format!("{{\"data\":{{\"l\":[{}1]}}}}", format!("{deep},").repeat(120)));
    let put = async || crowd.send("POST", "/v1/secret/data/trees", body.clone(), &[]).await.unwrap().status;
    let statuses = join_all((0..32).map(|_| put()));
    let statuses = memory.grows_at_most_during(192, "32 bodies of 48,000 maps at once", statuses).await;
    assert!(statuses.iter().all(|status| [200, 503].contains(status)), "{statuses:?}");
    assert!(statuses.contains(&503), "a node must not accept 1 GB of maps");
    assert_eq!(put().await, 200, "a single body is accepted");
    honest.end("trees").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_responses_are_discarded() {
    const UNREAD: &str = "keystead_api_unread_answers_total";
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (node, api) = (cluster.at(0), cluster.at(0).api());
    warm_up(&cluster).await;
    let body = json!({ "data": { "a": "x".repeat(900_000) } });
    node.client().call("POST", "secret/data/long", Some(&body)).await.unwrap().ok().unwrap();
    let root = cluster.keys().root_token.clone();
    let memory = Memory::of(node.pid());
    let honest = ContinuousClient::begin(&node.client(), time_limit(Duration::from_secs(3)));

    // HTTP/1.1: one response waits on each connection after the socket buffers are full. Each
    // connection has read a different length before. This covers connections that wait at the end
    // of a response, because the HTTP library buffers its last 64 KiB.
    let ask = format!("GET /v1/secret/data/long HTTP/1.1\r\nHost: x\r\nX-Vault-Token: {root}\r\n\r\n");
    let mut unread = Vec::new();
    for n in 0..9 {
        let mut stream = crowd_tls(&cluster, api).await.unwrap();
        stream.write_all(ask.repeat(16).as_bytes()).await.unwrap();
        stream.read_exact(&mut vec![0; n * 100_000]).await.unwrap();
        unread.push(stream);
    }

    // HTTP/2: each of 100 streams accepts no more than its window.
    let streams = async {
        let tls = crowd_tls_with_alpn(&cluster, api, b"h2").await.unwrap();
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(1 << 10);
        let (sender, connection) = builder.handshake(TokioIo::new(tls)).await.unwrap();
        let connection = tokio::spawn(connection);
        let ask = || {
            let mut sender = sender.clone();
            let request = http::Request::get(format!("https://{api}/v1/secret/data/long"))
                .header("X-Vault-Token", &root)
                .body(Empty::<Bytes>::new())
                .unwrap();
            async move { sender.send_request(request).await }
        };
        // Send four requests at a time, because the test targets memory and not CPU time. The last
        // requests may get no response.
        let mut answers = Vec::new();
        for _ in 0..25 {
            answers.extend(join_all((0..4).map(|_| ask())).await);
        }
        assert!(answers.iter().any(Result::is_ok));
        let ended = tokio::time::timeout(Duration::from_secs(20), connection).await;
        assert!(ended.is_ok(), "the connection lives on with {} answers", answers.len());
    };
    memory.grows_at_most_during(192, "109 unread answers of 900 KB", streams).await;
    honest.end("unread answers").await;
    let most = async || match metric(&cluster, UNREAD).await {
        closed if closed > unread.len() as u64 / 2 => Ok(()),
        closed => Err(format!("{closed} closed")),
    };
    wait::until("the end of most of these connections", Duration::from_secs(60), most).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_join_requests_disturbs_no_client() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let (node, port) = (cluster.at(leader), cluster.at(leader).config().cluster);
    let elections = node.log().matches("this node leads").count();
    let crowd = node.client().without_token().with_source_address(CROWD);
    let ask = json!({ "server_id": "flood" });
    let bogus = json!({ "server_id": "flood", "challenge": "AAAA".repeat(10) + "AAA=", "csr": "AAAA",
        "mac": "AAAA", "raft_id": "00", "cluster_addr": "127.0.0.2:1", "api_addr": "http://127.0.0.2",
        "certificate": "", "feature_level": 4, "oldest_level": 4 });
    for _ in 0..200 {
        crowd.call("PUT", CHALLENGE, Some(&ask)).await.unwrap().ok().unwrap();
    }
    let memory = Memory::of(node.pid());
    let honest = ContinuousClient::begin(&node.client(), time_limit(Duration::from_secs(3)));

    let rounds = test_size(2_500, 2_500, 10_000) / 8;
    let floods = (0..8).map(|_| {
        let (crowd, ask, bogus) = (crowd.clone(), ask.clone(), bogus.clone());
        tokio::spawn(async move {
            for _ in 0..rounds {
                crowd.call("PUT", CHALLENGE, Some(&ask)).await.unwrap().ok().unwrap();
                let status = crowd.call("PUT", ANSWER, Some(&bogus)).await.unwrap().status;
                assert!(status >= 400, "{status}");
            }
        })
    });
    let floods: Vec<_> = floods.collect();
    // Also open idle connections, connections that send garbage, and stalled handshakes on the
    // cluster port. The other two nodes must keep their connections.
    let garbage: Vec<u8> = (0..2_000_u32).map(|n| ((n * 7919) >> 3) as u8).collect();
    let mut held = crowd_tcp(port, 400, b"").await;
    held.extend(crowd_tcp(port, 400, &garbage).await);
    held.extend(crowd_tcp(port, 400, b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03").await);

    // One node joins and another one restarts during the flood.
    let newcomer = cluster.node(cluster.new_node_config("n4").unwrap());
    newcomer.start().await.unwrap();
    cluster.unseal(&newcomer).await.unwrap();
    let standby = cluster.others(leader)[0];
    cluster.at(standby).kill();
    held.extend(crowd_tcp(port, 200, b"").await);
    Box::pin(cluster.start_and_unseal(standby)).await.unwrap();
    newcomer.wait_for_health(&[200, 429], Duration::from_secs(20)).await.unwrap();

    for flood in floods {
        flood.await.unwrap();
    }
    memory.grew_at_most(48, "challenges, invalid responses and 1,400 connections to the cluster port");
    honest.end("joining endpoints").await;
    drop(held);
    assert_eq!(cluster.leader().await.unwrap(), leader, "the flood caused no election");
    assert_eq!(node.log().matches("this node leads").count(), elections);
    let told = node.log().lines().filter(|line| line.contains("on the cluster port were refused")).count();
    assert!((1..=8).contains(&told), "{told} lines about refusals");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "tests/run --all: takes long"]
async fn memory_does_not_grow_with_the_number_of_secrets() {
    // sled fills and frees buffers of 8 MiB, which would hide the growth that this test looks for.
    let cluster = Box::pin(crate::common::with_segment_files(one_node()).ready()).await.unwrap();
    let node = cluster.at(0);
    // After 4,000 secrets the bounded buffers are nearly full: memtable, request deduplication,
    // caches of rows and paths, and the newest part of the log.
    let (first, then) = (4_000, test_size(12_000, 12_000, 40_000));
    let put = async |from: usize, to: usize| {
        let writers = (0..16).map(|writer| {
            let client = node.client();
            tokio::spawn(async move {
                for n in (from + writer..to).step_by(16) {
                    let body = json!({ "data": { "value": "x".repeat(300) } });
                    let path = format!("secret/data/many/{}/{n}", n % 100);
                    client.call("POST", &path, Some(&body)).await.unwrap().ok().unwrap();
                }
            })
        });
        for writer in writers.collect::<Vec<_>>() {
            writer.await.unwrap();
        }
    };
    put(0, first).await;
    let before_kib = lowest_kib(node.pid()).await;
    put(first, first + then).await;
    let grown_kib = lowest_kib(node.pid()).await.saturating_sub(before_kib);
    // The buffers can still grow by about 25 MiB. Keeping 1 KB per secret would add another 12 MiB.
    assert_growth(grown_kib, 30, &format!("{then} secrets more than {first}"));
}
