//! Prints results as a table or as JSON.

use std::{io::Write as _, time::Duration};

use serde_json::{Value, json};

use crate::{Result, load::Measurement};

/// A required minimum or maximum of a benchmark result.
pub struct Goal {
    /// Description, with the required value.
    pub what: String,
    /// The measured value.
    pub reached: f64,
    /// The minimum or maximum that `reached` must meet.
    pub bound: f64,
    /// Whether the goal is met.
    pub met: bool,
}

impl Goal {
    /// Creates the goal that the value `reached` is at least `bound`.
    pub fn at_least(what: &str, bound: f64, reached: f64) -> Self {
        Self { what: format!("{what} >= {bound:.2}"), reached, bound, met: reached >= bound }
    }

    /// Creates the goal that the value `reached` is at most `bound`.
    pub fn at_most(what: &str, bound: f64, reached: f64) -> Self {
        Self { what: format!("{what} <= {bound:.2}"), reached, bound, met: reached <= bound }
    }

    fn text(&self) -> String {
        format!("{} {}: {:.2}", if self.met { "ok    " } else { "MISSED" }, self.what, self.reached)
    }

    fn json(&self) -> Value {
        json!({ "what": self.what, "bound": self.bound, "reached": self.reached, "met": self.met })
    }
}

/// Result of a throughput benchmark, with the results of the baselines.
pub struct Rate {
    /// Name of the benchmark.
    pub name: String,
    /// Result of Keystead.
    pub own: Measurement,
    /// Results of the baseline server, measured before and after Keystead.
    pub bare: [Measurement; 2],
    /// Result of appends to a file, for writes.
    pub append: Option<Measurement>,
    /// The goals.
    pub goals: Vec<Goal>,
}

impl Rate {
    /// Returns the mean number of requests per second of the baseline server.
    pub fn bare_per_second(&self) -> f64 {
        (self.bare[0].per_second + self.bare[1].per_second) / 2.0
    }

    /// Returns the requests per second of Keystead divided by those of the baseline server.
    pub fn ratio(&self) -> f64 {
        self.own.per_second / self.bare_per_second()
    }
}

/// Prints benchmark results as a table or as JSON, and counts missed goals.
pub struct Report {
    json: bool,
    missed: usize,
    headed: bool,
}

impl Report {
    /// Creates a report, in JSON if `json` is set.
    pub fn new(json: bool) -> Self {
        Self { json, missed: 0, headed: false }
    }

    /// Returns the number of missed goals so far.
    pub fn missed(&self) -> usize {
        self.missed
    }

    /// Prints additional information to standard error.
    pub fn note(&self, text: &str) -> Result<()> {
        Ok(writeln!(std::io::stderr(), "# {text}")?)
    }

    /// Prints the result of a throughput benchmark, with its baselines and goals.
    pub fn rate(&mut self, rate: &Rate) -> Result<()> {
        self.count(&rate.goals);
        if self.json {
            return print(
                &json!({
                    "name": rate.name, "keystead": json_of(&rate.own), "ratio_to_bare": rate.ratio(),
                    "bare": rate.bare.iter().map(json_of).collect::<Vec<_>>(),
                    "append": rate.append.as_ref().map(json_of),
                    "goals": rate.goals.iter().map(Goal::json).collect::<Vec<_>>(),
                })
                .to_string(),
            );
        }
        if !std::mem::replace(&mut self.headed, true) {
            print(
                "                         |       requests/s       |    p50 ms    |     p99 ms     | CPU us/request            | memory   | written | append  | other",
            )?;
            print(
                "name                     |    own   bare  ratio    |  own   bare  |   own    bare  | own (each)  bare  client  | MiB      | bytes   | /s      | load",
            )?;
        }
        print(&line(rate))?;
        self.print_goals(&rate.goals)
    }

    /// Prints the result of a benchmark without baselines: a text, or `values` as JSON.
    pub fn result(&mut self, name: &str, text: &str, values: &Value, goals: &[Goal]) -> Result<()> {
        self.count(goals);
        if self.json {
            let goals: Vec<_> = goals.iter().map(Goal::json).collect();
            return print(&json!({ "name": name, "values": values, "goals": goals }).to_string());
        }
        print(&format!("{name:25}| {text}"))?;
        self.print_goals(goals)
    }

    /// Prints the number of missed goals at the end of the report.
    pub fn end(&self) -> Result<()> {
        if self.json { Ok(()) } else { print(&format!("{} goals missed", self.missed)) }
    }

    fn count(&mut self, goals: &[Goal]) {
        self.missed += goals.iter().filter(|goal| !goal.met).count();
    }

    fn print_goals(&self, goals: &[Goal]) -> Result<()> {
        goals.iter().try_for_each(|goal| print(&format!("{:25}|   {}", "", goal.text())))
    }
}

/// Returns the median of `values`, or NaN if there are none.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn print(line: &str) -> Result<()> {
    Ok(writeln!(std::io::stdout(), "{line}")?)
}

fn line(rate: &Rate) -> String {
    let ms = |duration: Duration| format!("{:.2}", duration.as_secs_f64() * 1e3);
    let mean = |f: fn(&Measurement) -> Duration| (f(&rate.bare[0]) + f(&rate.bare[1])) / 2;
    let own = &rate.own;
    let each: Vec<_> = own.cpu.iter().map(|cpu| cpu.as_micros().to_string()).collect();
    let memory: Vec<_> = own.resident_kib.iter().map(|kib| (kib / 1024).to_string()).collect();
    let append = rate.append.as_ref().map_or_else(String::new, |seen| format!("{:.0}", seen.per_second));
    let cpu = format!("{} ({})", own.cpu_all().as_micros(), each.join(" "));
    format!(
        "{:25}| {:7.0} {:6.0} {:6.1} %  | {:>5} {:>6} | {:>7} {:>6} | {:17} {:>5} {:>6} | {:9}| {:7.0} | {:>7} | {:4.0} %",
        rate.name,
        own.per_second,
        rate.bare_per_second(),
        rate.ratio() * 100.0,
        ms(own.p50),
        ms(mean(|seen| seen.p50)),
        ms(own.p99),
        ms(mean(|seen| seen.p99)),
        cpu,
        mean(Measurement::cpu_all).as_micros(),
        own.generator_cpu.as_micros(),
        memory.join(" "),
        own.written_all(),
        append,
        own.others * 100.0,
    )
}

fn json_of(seen: &Measurement) -> Value {
    let us = |duration: &Duration| duration.as_secs_f64() * 1e6;
    json!({
        "per_second": seen.per_second, "p50_us": us(&seen.p50), "p99_us": us(&seen.p99),
        "cpu_us": us(&seen.cpu_all()), "cpu_us_each": seen.cpu.iter().map(us).collect::<Vec<_>>(),
        "generator_cpu_us": us(&seen.generator_cpu), "written_bytes": seen.written_all(),
        "resident_kib": seen.resident_kib, "other_load": seen.others,
    })
}
