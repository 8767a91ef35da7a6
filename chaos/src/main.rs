//! `cargo run -p keystead-chaos -- soak [--minutes N] [--seed S] [--nodes N]`: mixed faults under load, and a
//! check that the history of the clients is linearizable.
//!
//! The program under test is `keystead` in the same build directory, or `KEYSTEAD_BIN`.

use std::{
    collections::BTreeMap,
    error::Error,
    io::Write as _,
    time::{Duration, Instant},
};

use keystead_chaos::{
    Builder, Faults,
    linearizability::{Fault, Trial, Workload, history::Recording},
};

const USAGE: &str = "usage: keystead-chaos soak [--minutes N] [--seed S] [--nodes N]";
/// Length of a trial. The checker needs more time for longer histories.
const TRIAL: Duration = Duration::from_secs(60);

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Number of faults of a kind, and the longest time without an acknowledged write during one.
type FaultTimes = BTreeMap<String, (usize, Duration)>;

struct Options {
    minutes: u64,
    seed: u64,
    nodes: usize,
}

fn options() -> Outcome<Options> {
    let mut words = std::env::args().skip(1);
    if words.next().as_deref() != Some("soak") {
        return Err(USAGE.into());
    }
    let mut options = Options { minutes: 20, seed: getrandom::u64()? >> 32, nodes: 3 };
    while let Some(word) = words.next() {
        let number: u64 = words.next().ok_or(USAGE)?.parse()?;
        match word.as_str() {
            "--minutes" => options.minutes = number,
            "--seed" => options.seed = number,
            "--nodes" => options.nodes = usize::try_from(number)?,
            _ => return Err(USAGE.into()),
        }
    }
    Ok(options)
}

#[tokio::main]
async fn main() -> Outcome<()> {
    let Options { minutes, seed, nodes } = options()?;
    let binary = std::env::current_exe()?.with_file_name("keystead");
    let mut out = std::io::stdout();
    writeln!(out, "seed {seed}: {nodes} nodes, {minutes} minutes")?;
    let cluster = Box::pin(Builder::new(binary, nodes).with_net().configure(Faults::preload).ready()).await?;
    let kinds = [Fault::OUTAGES, Fault::OTHERS].concat();
    let begun = Instant::now();
    let (mut operations, mut faults) = (0, FaultTimes::new());
    for round in 0.. {
        if begun.elapsed() >= Duration::from_secs(minutes * 60) {
            break;
        }
        let trial = Trial {
            workload: Workload { mounts: vec!["secret".into()], ..Workload::default() },
            ..Trial::new(&cluster, seed + round, TRIAL, &kinds)
        };
        let recording = Box::pin(trial.run()).await?;
        let checked = trial.check(&recording)?;
        operations += checked.answered;
        add_faults(&recording, &mut faults);
        writeln!(out, "{:>4} s, seed {}: {checked}", begun.elapsed().as_secs(), seed + round)?;
    }
    writeln!(out, "\n{operations} operations, no violation\n")?;
    writeln!(out, "{:<20} {:>6}  longest time without a write", "fault", "number")?;
    for (fault, (number, without_writes)) in faults {
        writeln!(out, "{fault:<20} {number:>6}  {:.2} s", without_writes.as_secs_f64())?;
    }
    Ok(())
}

/// Adds the faults of a trial. A fault lasts until the next one begins.
fn add_faults(recording: &Recording, faults: &mut FaultTimes) {
    let mut writes: Vec<u64> = recording.operations().iter().filter_map(|o| o.acknowledged_write()).collect();
    writes.sort_unstable();
    let begun = recording.faults();
    for (at, (from_us, what)) in begun.iter().enumerate() {
        let until_us = begun.get(at + 1).map_or(u64::MAX, |next| next.0);
        let first = writes.partition_point(|write| write < from_us);
        let gaps = writes[first.saturating_sub(1)..].windows(2).take_while(|pair| pair[0] < until_us);
        let longest = gaps.map(|pair| pair[1] - pair[0]).max().unwrap_or(0);
        let name = what.split(' ').next().unwrap_or_default().to_owned();
        let entry = faults.entry(name).or_default();
        *entry = (entry.0 + 1, entry.1.max(Duration::from_micros(longest)));
    }
}
