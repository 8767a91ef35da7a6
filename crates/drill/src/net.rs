//! A simulated network between the cluster ports that can delay, block or close single links.
//!
//! A proxy is in front of each cluster port, and the nodes advertise the proxies' addresses. The
//! proxy finds the connecting node in the kernel's socket table, so faults can apply to one
//! direction between two nodes. A blocked direction delivers nothing but stays open, like a network
//! partition. The data arrives later.
use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher as _, RandomState},
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::JoinHandle,
    time::Instant,
};

use crate::{Error, Result};

/// Environment variable with which a node lets other processes of its user inspect it.
///
/// The proxies must see the sockets of the nodes, which otherwise only root can. Such nodes have
/// only made-up secrets.
pub const INSPECTABLE_VARIABLE: &str = "KEYSTEAD_DRILL_INSPECTABLE";

/// Maximum number of pieces of data on their way, in each direction of a connection.
const PIECES_IN_FLIGHT: usize = 64;

/// Direction of the data on a connection between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    /// From the node that opened the connection.
    Requests,
    /// To the node that opened the connection.
    Replies,
}

/// The node that opened the connection (`None` if it is not of this cluster), and the other node.
type Link = (Option<usize>, usize);

#[derive(Default, Clone)]
struct Rules {
    stalled: HashSet<(Link, Direction)>,
    /// Closed links: connections up to this number are closed.
    broken: Vec<(Link, u64)>,
    /// The mean time that data take to or from a node.
    delays: HashMap<usize, Duration>,
    /// The largest piece of data that passes from one node to another, in bytes.
    max_bytes: HashMap<(usize, usize), usize>,
}

impl Rules {
    /// Returns the time that a piece of data takes: between two and four thirds of the mean.
    fn delay(&self, (dialler, dialled): Link) -> Duration {
        let mean = dialler.into_iter().chain([dialled]).filter_map(|node| self.delays.get(&node)).max();
        let random = (RandomState::new().hash_one(()) % 1_000) as f64 / 1_000.0;
        mean.map_or(Duration::ZERO, |mean| mean.mul_f64((2.0 + 2.0 * random) / 3.0))
    }

    fn passes(&self, link: Link, direction: Direction, bytes: usize) -> bool {
        let ends = link.0.map(|dialler| match direction {
            Direction::Requests => (dialler, link.1),
            Direction::Replies => (link.1, dialler),
        });
        !self.stalled.contains(&(link, direction))
            && ends.and_then(|ends| self.max_bytes.get(&ends)).is_none_or(|max| bytes <= *max)
    }
}

struct Shared {
    rules: watch::Sender<Rules>,
    pids: Vec<Arc<AtomicU32>>,
    opened: Mutex<u64>,
}

/// Proxies between the cluster ports of the nodes that can delay, block or close single links.
pub struct Net {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Net {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Net {
    /// Starts a proxy in front of the cluster port of each node.
    /// `ends` contains the address to listen on and the address of the node. `pids` are the process
    /// ids of the nodes.
    ///
    /// # Errors
    /// [`Error::Io`] if an address is in use.
    pub async fn start(ends: &[(SocketAddr, SocketAddr)], pids: Vec<Arc<AtomicU32>>) -> Result<Self> {
        let shared = Arc::new(Shared { rules: watch::Sender::default(), pids, opened: Mutex::new(0) });
        let mut tasks = Vec::with_capacity(ends.len());
        for (owner, (front, back)) in ends.iter().enumerate() {
            let listener = TcpListener::bind(front).await.map_err(Error::io("listening for a proxy"))?;
            tasks.push(tokio::spawn(relay(shared.clone(), owner, listener, *back)));
        }
        Ok(Self { shared, tasks })
    }

    /// Whether the proxies can see the sockets of all nodes. If not, faults have no effect.
    pub fn sees_all_nodes(&self) -> bool {
        let sees = |pid: u32| std::fs::read_link(format!("/proc/{pid}/fd/1")).is_ok();
        self.shared.pids.iter().all(|pid| sees(pid.load(Ordering::Acquire)))
    }

    /// Blocks one direction of all connections that `dialler` has opened to `dialled`.
    /// Both are indexes of nodes. The connections stay open.
    pub fn block(&self, dialler: usize, dialled: usize, direction: Direction) {
        self.shared.rules.send_modify(|rules| {
            rules.stalled.insert(((Some(dialler), dialled), direction));
        });
    }

    /// Ends one block. Its data then arrives.
    pub fn unblock(&self, dialler: usize, dialled: usize, direction: Direction) {
        self.shared.rules.send_modify(|rules| {
            rules.stalled.remove(&((Some(dialler), dialled), direction));
        });
    }

    /// Blocks all data between a node and the others. Connections stay open, as in a partition.
    pub fn isolate(&self, node: usize) {
        for other in (0..self.shared.pids.len()).filter(|other| *other != node) {
            for (dialler, dialled) in [(node, other), (other, node)] {
                self.block(dialler, dialled, Direction::Requests);
                self.block(dialler, dialled, Direction::Replies);
            }
        }
    }

    /// Gives the connections of these nodes a mean round trip, with a jitter of a third in each direction.
    pub fn delay(&self, nodes: &[usize], round_trip: Duration) {
        self.shared
            .rules
            .send_modify(|rules| rules.delays.extend(nodes.iter().map(|node| (*node, round_trip / 2))));
    }

    /// Lets no piece of more than `max_bytes` pass from one node to another, as with a wrong MTU.
    /// As in TCP, the data behind such a piece wait, too.
    pub fn lose_large_packets(&self, from: usize, to: usize, max_bytes: usize) {
        self.shared.rules.send_modify(|rules| {
            rules.max_bytes.insert((from, to), max_bytes);
        });
    }

    /// Ends all blocks, delays and losses. Blocked data then arrives.
    pub fn heal(&self) {
        self.shared.rules.send_modify(|rules| {
            *rules = Rules { broken: std::mem::take(&mut rules.broken), ..Rules::default() };
        });
    }

    /// Closes all connections that `dialler` has opened to `dialled`. Blocked data is lost.
    pub fn cut(&self, dialler: usize, dialled: usize) {
        let now = *self.shared.opened.lock().unwrap_or_else(PoisonError::into_inner);
        self.shared.rules.send_modify(|rules| rules.broken.push(((Some(dialler), dialled), now)));
    }
}

async fn relay(shared: Arc<Shared>, owner: usize, listener: TcpListener, back: SocketAddr) {
    loop {
        let Ok((near, from)) = listener.accept().await else { continue };
        let shared = shared.clone();
        tokio::spawn(async move {
            let (Ok(local), Ok(far)) = (near.local_addr(), TcpStream::connect(back).await) else { return };
            drop((near.set_nodelay(true), far.set_nodelay(true)));
            let pids: Vec<u32> = shared.pids.iter().map(|pid| pid.load(Ordering::Acquire)).collect();
            // The kernel's table can miss a socket while others open and close. No fault would apply then.
            let find = move || (0..3).find_map(|_| dialler_of(from, local, &pids));
            let dialler = tokio::task::spawn_blocking(find).await;
            let link = (dialler.unwrap_or(None), owner);
            let number = {
                let mut opened = shared.opened.lock().unwrap_or_else(PoisonError::into_inner);
                *opened += 1;
                *opened
            };
            let (near_in, near_out) = near.into_split();
            let (far_in, far_out) = far.into_split();
            let rules = || shared.rules.subscribe();
            tokio::select! {
                () = pump(near_in, far_out, rules(), link, Direction::Requests) => {}
                () = pump(far_in, near_out, rules(), link, Direction::Replies) => {}
                () = broken(rules(), link, number) => {}
            }
        });
    }
}

/// Forwards data while the rules permit it. Ends with the connection.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut rules: watch::Receiver<Rules>,
    link: Link,
    direction: Direction,
) {
    let (pieces, mut in_flight) = mpsc::channel(PIECES_IN_FLIGHT);
    let delays = rules.clone();
    let receive = async move {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let read = from.read(&mut buffer).await.unwrap_or(0);
            let delay = delays.borrow().delay(link);
            let due = (!delay.is_zero()).then(|| Instant::now() + delay);
            // An empty piece is the end of the connection.
            if pieces.send((due, buffer[..read].to_vec())).await.is_err() || read == 0 {
                return;
            }
        }
    };
    let deliver = async move {
        while let Some((due, piece)) = in_flight.recv().await {
            if let Some(due) = due {
                tokio::time::sleep_until(due).await;
            }
            let open = rules.wait_for(|rules| rules.passes(link, direction, piece.len())).await.is_ok();
            if piece.is_empty() || !open || to.write_all(&piece).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = deliver => {}
        () = async { receive.await; std::future::pending().await } => {}
    }
}

async fn broken(mut rules: watch::Receiver<Rules>, link: Link, number: u64) {
    let cut = |rules: &Rules| rules.broken.iter().any(|(of, up_to)| *of == link && number <= *up_to);
    drop(rules.wait_for(cut).await);
}

/// Returns the index of the process that owns the socket from `from` to `to`.
fn dialler_of(from: SocketAddr, to: SocketAddr, pids: &[u32]) -> Option<usize> {
    let inode = inode_of(from, to)?;
    let socket = format!("socket:[{inode}]");
    pids.iter().position(|pid| {
        let Ok(descriptors) = std::fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
        *pid != 0
            && descriptors.flatten().any(|entry| {
                std::fs::read_link(entry.path()).is_ok_and(|link| link.as_os_str() == socket.as_str())
            })
    })
}

/// Returns the inode of an IPv4 socket from `/proc/net/tcp` (proc(5)).
fn inode_of(local: SocketAddr, remote: SocketAddr) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/net/tcp").ok()?;
    let (local, remote) = (kernel_form(local)?, kernel_form(remote)?);
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let matches = fields.get(1) == Some(&local.as_str()) && fields.get(2) == Some(&remote.as_str());
        if matches { fields.get(9)?.parse().ok() } else { None }
    })
}

fn kernel_form(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else { return None };
    // The kernel prints the address as an integer in host byte order.
    Some(format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ports;

    async fn echo() -> SocketAddr {
        let listener = TcpListener::bind(ports::loopback(0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut reader, mut writer) = stream.split();
                    tokio::io::copy(&mut reader, &mut writer).await
                });
            }
        });
        address
    }

    async fn says(stream: &mut TcpStream, at_most: Duration) -> Option<u8> {
        tokio::time::timeout(at_most, stream.read_u8()).await.ok()?.ok()
    }

    #[tokio::test]
    async fn blocked_direction_delivers_its_data_after_heal() {
        let front = ports::free().unwrap();
        let own = Arc::new(AtomicU32::new(std::process::id()));
        let other = Arc::new(AtomicU32::new(0));
        let net = Net::start(&[(front, echo().await)], vec![other, own]).await.unwrap();
        let mut stream = TcpStream::connect(front).await.unwrap();
        stream.write_u8(1).await.unwrap();
        assert_eq!(says(&mut stream, Duration::from_secs(5)).await, Some(1));

        // This process has index 1, so a rule for index 0 does not apply.
        net.block(0, 0, Direction::Replies);
        stream.write_u8(2).await.unwrap();
        assert_eq!(says(&mut stream, Duration::from_secs(5)).await, Some(2));

        net.block(1, 0, Direction::Replies);
        stream.write_u8(3).await.unwrap();
        assert_eq!(says(&mut stream, Duration::from_millis(200)).await, None);
        net.heal();
        assert_eq!(says(&mut stream, Duration::from_secs(5)).await, Some(3));
    }

    #[tokio::test]
    async fn cut_closes_connections_and_drops_blocked_data() {
        let front = ports::free().unwrap();
        let own = Arc::new(AtomicU32::new(std::process::id()));
        let net = Net::start(&[(front, echo().await)], vec![own]).await.unwrap();
        let mut old = TcpStream::connect(front).await.unwrap();
        old.write_u8(1).await.unwrap();
        assert_eq!(says(&mut old, Duration::from_secs(5)).await, Some(1));
        net.block(0, 0, Direction::Replies);
        old.write_u8(2).await.unwrap();
        net.cut(0, 0);
        net.heal();
        let end = tokio::time::timeout(Duration::from_secs(5), old.read_u8()).await.unwrap();
        assert!(end.is_err());
        let mut new = TcpStream::connect(front).await.unwrap();
        new.write_u8(3).await.unwrap();
        assert_eq!(says(&mut new, Duration::from_secs(5)).await, Some(3));
    }
}
