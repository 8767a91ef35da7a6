//! HTTPS load generator: HTTP/1.1 over TLS 1.3 with persistent connections, one request at a time
//! on each.
//!
//! It shares the machine with the servers. So it is single-threaded, prepares all requests in
//! advance, and reads only status and length of most responses. It verifies the body of one
//! response in [`SAMPLE`].

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::{JoinSet, LocalSet},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    Result,
    requests::Request,
    usage::{self, Usage},
};

/// One of this number of responses is verified completely.
const SAMPLE: u64 = 61;
/// Maximum time to wait for background work of the servers.
const SETTLE: Duration = Duration::from_secs(10);
/// The servers have finished their background work when they wrote nothing for this long.
const QUIET: Duration = Duration::from_millis(600);
/// Maximum size of a response in bytes.
const ANSWER_LIMIT: usize = 128 << 10;

/// Address and TLS settings of the server under load, and the processes to measure.
#[derive(Clone)]
pub struct Target {
    /// Address of the server.
    pub address: SocketAddr,
    /// TLS configuration that trusts the server.
    pub tls: Arc<ClientConfig>,
    /// Process ids of the servers whose resource usage is measured.
    pub pids: Vec<u32>,
}

/// When a measurement ends.
#[derive(Clone, Copy)]
pub enum Until {
    /// After a warm-up and this duration.
    Elapsed(Duration),
    /// After every request was sent once.
    Done,
    /// After this number of responses.
    Answered(u64),
}

/// Settings of a measurement: requests, connections and duration.
pub struct Plan {
    /// The requests. Each connection repeats its own part of them.
    pub requests: Arc<Vec<Request>>,
    /// Number of connections.
    pub connections: usize,
    /// When the measurement ends.
    pub until: Until,
    /// Whether to wait for background writes of the servers and count them as resource usage.
    pub settle: bool,
}

/// Results of a measurement: rate, latency, CPU time, memory and bytes written.
#[derive(Clone, Debug, Default)]
pub struct Measurement {
    /// Responses per second.
    pub per_second: f64,
    /// Median latency.
    pub p50: Duration,
    /// 99th percentile of the latency.
    pub p99: Duration,
    /// CPU time of the load generator per request.
    pub generator_cpu: Duration,
    /// CPU time per request of each server process, including warm-up and background work.
    pub cpu: Vec<Duration>,
    /// Bytes written to files per request by each server process.
    pub written: Vec<f64>,
    /// Resident memory of each server process at the end in KiB.
    pub resident_kib: Vec<u64>,
    /// Share of the machine that other processes used, from 0 to 1.
    pub others: f64,
}

impl Measurement {
    /// Returns the CPU time per request, summed over all server processes.
    pub fn cpu_all(&self) -> Duration {
        self.cpu.iter().sum()
    }

    /// Returns the bytes written to disk per request, summed over all server processes.
    pub fn written_all(&self) -> f64 {
        self.written.iter().sum()
    }
}

/// Sends the planned requests to a server and measures rate, latency and resource usage.
///
/// # Errors
/// A response is not 2xx or has an unexpected body, or a connection is lost.
pub async fn run(target: Target, plan: Plan) -> Result<Measurement> {
    let (done, seen) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("load".into()).spawn(move || {
        let outcome = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(Into::into)
            .and_then(|runtime| LocalSet::new().block_on(&runtime, measured(target, plan)));
        // The receiver is gone if the run failed.
        drop(done.send(outcome));
    })?;
    seen.await?
}

/// State that the connections share.
struct Shared {
    requests: Arc<Vec<Request>>,
    connections: usize,
    once: bool,
    /// Remaining requests.
    left: Cell<u64>,
    stopped: Cell<bool>,
    in_window: Cell<bool>,
    answered: Cell<u64>,
    nanos: RefCell<Vec<u32>>,
}

async fn measured(target: Target, plan: Plan) -> Result<Measurement> {
    let shared = Rc::new(Shared {
        requests: plan.requests,
        connections: plan.connections,
        once: matches!(plan.until, Until::Done),
        left: Cell::new(if let Until::Answered(count) = plan.until { count } else { u64::MAX }),
        stopped: Cell::new(false),
        in_window: Cell::new(!matches!(plan.until, Until::Elapsed(_))),
        answered: Cell::new(0),
        nanos: RefCell::new(Vec::with_capacity(1 << 20)),
    });
    let mut streams = Vec::new();
    for _ in 0..plan.connections {
        streams.push(connect(&target).await?);
    }
    let before = usage::of_processes(&target.pids)?;
    let machine = usage::Machine::now()?;
    let (own, begun) = (usage::own_cpu_time()?, Instant::now());
    let mut clients = JoinSet::new();
    for (number, stream) in streams.into_iter().enumerate() {
        clients.spawn_local(client(stream, shared.clone(), number));
    }
    let mut window = begun;
    if let Until::Elapsed(length) = plan.until {
        tokio::time::sleep(length / 5).await;
        shared.in_window.set(true);
        window = Instant::now();
        tokio::time::sleep(length).await;
        shared.in_window.set(false);
    }
    let mut window_length = window.elapsed();
    shared.stopped.set(matches!(plan.until, Until::Elapsed(_)));
    while let Some(ended) = clients.join_next().await {
        ended??;
    }
    if !matches!(plan.until, Until::Elapsed(_)) {
        window_length = window.elapsed();
    }
    let own = usage::own_cpu_time()? - own;
    let elapsed = begun.elapsed();
    let mut after = usage::of_processes(&target.pids)?;
    let servers: Duration = after.iter().zip(&before).map(|(after, before)| after.cpu - before.cpu).sum();
    let others = machine.others(own + servers, elapsed)?;
    if plan.settle {
        after = settled(&target.pids).await?;
    }
    Ok(Measurement { others, ..summary(&shared, window_length, own, &before, &after) })
}

fn summary(
    shared: &Shared,
    window: Duration,
    own: Duration,
    before: &[Usage],
    after: &[Usage],
) -> Measurement {
    let mut nanos = shared.nanos.borrow_mut();
    nanos.sort_unstable();
    let at = |hundredth: usize| {
        let place = (nanos.len() * hundredth / 100).min(nanos.len().saturating_sub(1));
        Duration::from_nanos(nanos.get(place).copied().unwrap_or(0).into())
    };
    let requests = shared.answered.get().max(1);
    let each = |cpu: Duration| Duration::from_nanos((cpu.as_nanos() / u128::from(requests)) as u64);
    let pairs = || before.iter().zip(after);
    Measurement {
        per_second: nanos.len() as f64 / window.as_secs_f64(),
        p50: at(50),
        p99: at(99),
        generator_cpu: each(own),
        cpu: pairs().map(|(before, after)| each(after.cpu - before.cpu)).collect(),
        written: pairs().map(|(a, b)| b.written.saturating_sub(a.written) as f64 / requests as f64).collect(),
        resident_kib: after.iter().map(|usage| usage.resident_kib).collect(),
        others: 0.0,
    }
}

/// Waits until the servers have finished their background writes. Returns their usage.
async fn settled(pids: &[u32]) -> Result<Vec<Usage>> {
    let written = |usages: &[Usage]| usages.iter().map(|usage| usage.written).sum::<u64>();
    let deadline = Instant::now() + SETTLE;
    let mut last = usage::of_processes(pids)?;
    while Instant::now() < deadline {
        tokio::time::sleep(QUIET).await;
        let now = usage::of_processes(pids)?;
        // A leader always writes a little.
        if written(&now).abs_diff(written(&last)) < 100_000 {
            return Ok(now);
        }
        last = now;
    }
    Ok(last)
}

async fn connect(target: &Target) -> Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(target.address).await?;
    stream.set_nodelay(true)?;
    let name = ServerName::from(target.address.ip());
    Ok(TlsConnector::from(target.tls.clone()).connect(name, stream).await?)
}

/// Runs one connection.
/// Its requests are those whose index is `number` modulo the number of connections, so no two
/// connections write the same key.
async fn client(mut stream: TlsStream<TcpStream>, shared: Rc<Shared>, number: usize) -> Result<()> {
    let mut buffer = vec![0; ANSWER_LIMIT];
    let own: Vec<&Request> = shared.requests.iter().skip(number).step_by(shared.connections).collect();
    // Different start positions, so that connections do not request neighbouring keys at the same
    // time.
    let mut at = if shared.once || own.is_empty() { 0 } else { number * 7 % own.len() };
    let mut sent = 0u64;
    while !own.is_empty() && !shared.stopped.get() && shared.left.get() > 0 {
        shared.left.set(shared.left.get() - 1);
        let request = own[at];
        let begun = Instant::now();
        stream.write_all(&request.bytes).await?;
        stream.flush().await?;
        let (status, body) = read_answer(&mut stream, &mut buffer).await?;
        if shared.in_window.get() {
            let nanos = u32::try_from(begun.elapsed().as_nanos()).unwrap_or(u32::MAX);
            shared.nanos.borrow_mut().push(nanos);
        }
        shared.answered.set(shared.answered.get() + 1);
        if !(200..300).contains(&status) {
            let body = String::from_utf8_lossy(body);
            return Err(format!("status {status} to {}: {body}", request.line()).into());
        }
        if sent.is_multiple_of(SAMPLE) && !request.is_answered_by(body) {
            return Err(format!("{}: {}", request.line(), String::from_utf8_lossy(body)).into());
        }
        sent += 1;
        at += 1;
        if at == own.len() {
            if shared.once {
                return Ok(());
            }
            at = 0;
        }
    }
    Ok(())
}

/// Position of a response in the buffer.
struct Answer {
    status: u16,
    body_begins: usize,
    /// `None` for a body in chunks (RFC 9112, section 7.1), as Vault sends long responses.
    ends: Option<usize>,
}

/// Reads a response, and returns its status and body. A body in chunks keeps their sizes.
async fn read_answer<'a>(stream: &mut TlsStream<TcpStream>, buffer: &'a mut [u8]) -> Result<(u16, &'a [u8])> {
    let (mut filled, mut answer) = (0, None::<Answer>);
    loop {
        let is_complete = |answer: &mut Answer| match answer.ends {
            Some(ends) => filled >= ends,
            None => buffer[..filled].ends_with(b"\r\n0\r\n\r\n"),
        };
        if let Some(answer) = answer.take_if(is_complete) {
            return if answer.ends.is_none_or(|ends| ends == filled) {
                Ok((answer.status, &buffer[answer.body_begins..filled]))
            } else {
                Err("the server sent data after the response".into())
            };
        }
        let more = stream.read(&mut buffer[filled..]).await?;
        if more == 0 {
            return Err("the server closed a connection, or a response is too long".into());
        }
        filled += more;
        if answer.is_none() {
            answer = parse_head(&buffer[..filled])?;
        }
    }
}

/// Parses status and length as soon as the headers are complete.
fn parse_head(bytes: &[u8]) -> Result<Option<Answer>> {
    let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") else { return Ok(None) };
    let head = &bytes[..end];
    let status = head.get(9..12).and_then(|code| std::str::from_utf8(code).ok()?.parse().ok());
    let status: u16 = status.ok_or("no HTTP/1.1 status")?;
    let mut length = None;
    for line in head.split(|byte| *byte == b'\n') {
        const NAME: &[u8] = b"content-length:";
        if line.len() > NAME.len() && line[..NAME.len()].eq_ignore_ascii_case(NAME) {
            length = std::str::from_utf8(&line[NAME.len()..])?.trim().parse().ok();
        }
    }
    let length: Option<usize> = if status == 204 { Some(0) } else { length };
    Ok(Some(Answer { status, body_begins: end + 4, ends: length.map(|length| end + 4 + length) }))
}
