//! Creates the report of `operator drill`, an HTML page with a plot for each drill.

use std::fmt::Write as _;

use keystead_drill::Drill;
use keystead_drill::measurement::{Measurement, Verdict, age, seconds};

use super::DrillRun;
use crate::api::STYLE;

const WIDTH: f64 = 860.0;
const HEIGHT: f64 = 170.0;
/// Space for the labels at the left of a plot, above it and below it.
const LEFT: f64 = 56.0;
const TOP: f64 = 18.0;
const BOTTOM: f64 = 24.0;
/// Latencies on the vertical axis of a plot, in milliseconds.
const TICKS: [u32; 5] = [1, 10, 100, 1_000, 10_000];
/// Latency at the top of a plot, in milliseconds.
const HIGHEST_MS: f64 = 20_000.0;
/// Text for a value that a drill has not measured.
const MISSING: &str = "n/a";

/// Returns the word for a verdict.
pub fn verdict(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Passed => "passed",
        Verdict::Failed => "FAILED",
        Verdict::Aborted => "aborted",
        Verdict::Skipped => "skipped",
        Verdict::Unknown => MISSING,
    }
}

/// Formats a time in milliseconds that a drill may not have measured.
pub fn time(ms: Option<u32>) -> String {
    ms.map_or_else(|| MISSING.to_owned(), seconds)
}

/// Returns what the fault of a drill has destroyed (RPO).
pub fn data_lost(drill: &Measurement) -> String {
    match (&drill.snapshot, drill.lost_writes) {
        (Some(snapshot), _) if drill.recovered_ms.is_some() => format!("last {}", age(snapshot.age_s)),
        (_, None) => "not checked".to_owned(),
        // The age of a test snapshot says nothing about the operator's backups.
        (_, Some(0)) if drill.drill == Drill::Restore.name() => "all since the backup".to_owned(),
        (_, Some(0)) if drill.loss_window_ms.is_some() => format!("last {}", time(drill.loss_window_ms)),
        (_, Some(lost)) => format!("{lost} writes"),
    }
}

/// Returns how many requests of a drill have failed.
pub fn failed_requests(drill: &Measurement) -> String {
    match drill.acknowledged + drill.errors {
        0 => MISSING.to_owned(),
        all => format!("{} of {all}", drill.errors),
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Returns the style class of a verdict.
fn class(of: Verdict) -> String {
    verdict(of).to_ascii_lowercase()
}

/// Returns the HTML report of a run, with a plot for each drill.
pub fn render(run: &DrillRun) -> String {
    let rows: String = run.drills.iter().map(row).collect();
    let mut drills: Vec<_> = run.drills.iter().collect();
    drills.sort_by_key(|drill| drill.verdict != Verdict::Failed);
    let sections: String = drills.into_iter().map(section).collect();
    let cluster = if run.live {
        "One client writes to a running cluster."
    } else {
        "Each drill uses a temporary cluster, with three nodes in each site. Four clients write to it, and change the node after a \
         failed request."
    };
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\">\
         <title>Keystead failover drill {time}</title><style>{STYLE}</style><main class=report><h1>Failover drill</h1>{summary}\
         <p>Started at {time}, with Keystead {version}. {cluster}</p>\
         <div class=card><table><thead><tr><th>Drill<th>Verdict<th>Without writes (RTO)<th>Data lost (RPO)<th>Slowest request\
         <th>Failed requests<th>All nodes back<tbody>{rows}</table></div>\
         <p class=note>Each dot below is a write: when it ended, and how long it took. Red dots failed. The shaded \
         area is the longest time without an acknowledged write.</p>{sections}</main></html>\n",
        summary = summary(run),
        time = run.start_time(),
        version = escape(&run.version),
    )
}

/// Returns the verdict of the whole run, which is the worst one of its drills.
fn summary(run: &DrillRun) -> String {
    let order = [Verdict::Failed, Verdict::Aborted, Verdict::Passed, Verdict::Skipped];
    let found: Vec<_> = order.into_iter().filter(|verdict| run.count(*verdict) > 0).collect();
    let worst = found.first().copied().unwrap_or_default();
    let part = |of: &Verdict| {
        let drills = run.drills.iter().filter(|drill| drill.verdict == *of);
        let names: Vec<_> = drills.map(|drill| escape(&drill.drill)).collect();
        match of {
            Verdict::Passed => format!("{} of {} drills passed.", names.len(), run.drills.len()),
            _ => format!("{} {}.", names.join(", "), class(*of)),
        }
    };
    let (word, parts) = (verdict(worst).to_ascii_uppercase(), found.iter().map(part).collect::<Vec<_>>());
    format!("<p class=\"summary {}\"><b>{word}</b> {}</p>", class(worst), parts.join(" "))
}

fn row(drill: &Measurement) -> String {
    let cell = |value: String, missed: bool, limit: Option<String>| {
        let limit = limit.map(|limit| format!("<small>limit {limit}</small>")).unwrap_or_default();
        format!("<td{}>{value}{limit}", if missed { " class=failed" } else { "" })
    };
    let max_age = drill.snapshot.as_ref().map(|snapshot| age(snapshot.max_age_s));
    let max_request = drill.slowest_ms.map(|_| seconds(drill.max_request_ms()));
    [
        format!(
            "<tr><td>{}<td class={}>{}",
            escape(&drill.drill),
            class(drill.verdict),
            verdict(drill.verdict)
        ),
        cell(time(drill.without_writes_ms), drill.misses_rto(), Some(seconds(drill.max_without_writes_ms))),
        cell(
            data_lost(drill),
            drill.lost_writes > Some(0) || drill.has_old_snapshot() || drill.misses_rpo(),
            max_age,
        ),
        cell(time(drill.slowest_ms), drill.has_slow_request(), max_request),
        cell(failed_requests(drill), drill.has_unexpected_errors(), None),
        cell(time(drill.recovered_ms), false, None),
    ]
    .concat()
}

/// Returns the details of a drill: why it did not pass, its snapshot, and its plot.
fn section(drill: &Measurement) -> String {
    let fault = drill.drill.parse::<Drill>().map(Drill::fault).unwrap_or_default();
    let class = class(drill.verdict);
    let mut html = format!(
        "<section class=card><h2>{}: {fault} <span class={class}>{}</span></h2>",
        escape(&drill.drill),
        verdict(drill.verdict)
    );
    if !drill.reasons.is_empty() {
        let items: String =
            drill.reasons.iter().flat_map(|reason| ["<li>".to_owned(), escape(reason)]).collect();
        let _ = write!(html, "<ul>{items}</ul>");
    }
    if let Some(log) = &drill.log {
        let _ =
            write!(html, "<details><summary>End of the log</summary><pre>{}</pre></details>", escape(log));
    }
    if let Some(snapshot) = &drill.snapshot {
        let (file, created, age) = (escape(&snapshot.file), escape(&snapshot.created), age(snapshot.age_s));
        let _ = write!(
            html,
            "<p>The snapshot <code>{file}</code> was taken at {created}, {age} before this drill."
        );
        if let Some(versions) = snapshot.secret_versions {
            let _ = write!(html, " The keys decrypted all its data, with {versions} versions of secrets.");
        }
        html.push_str(" No clients write in this drill.</p>");
    } else if drill.drill == Drill::Restore.name() && !drill.samples.is_empty() {
        html.push_str(
            "<p>This drill used test data. To test your backup and its age, use <code>-snapshot</code>.</p>",
        );
    }
    if !drill.samples.is_empty() {
        html.push_str(&plot(drill));
    }
    html + "</section>"
}

/// Draws the writes of a drill over time as SVG, with a logarithmic axis for their duration.
fn plot(drill: &Measurement) -> String {
    let ends = drill.samples.iter().map(|sample| sample.0);
    let end = ends.chain(drill.fault_ms).chain(drill.outage_ms.map(|(_, to)| to)).fold(1, u32::max);
    let x = |ms: u32| LEFT + f64::from(ms) / f64::from(end) * (WIDTH - LEFT - 16.0);
    let floor = HEIGHT - BOTTOM;
    let y = |ms: f64| floor - ms.clamp(1.0, HIGHEST_MS).log10() / HIGHEST_MS.log10() * (floor - TOP);
    let mut svg = format!(
        "<svg class=plot viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=img aria-label=\"Duration of each write\">"
    );
    if let Some((from, to)) = drill.outage_ms {
        let class = if drill.misses_rto() { "outage bad" } else { "outage" };
        let _ =
            write!(svg, "<path class=\"{class}\" d=\"M{:.1} {TOP}V{floor}H{:.1}V{TOP}z\" />", x(from), x(to));
    }
    for tick in TICKS {
        let label = if tick < 1_000 { format!("{tick} ms") } else { seconds(tick) };
        let at = y(f64::from(tick));
        let _ = write!(
            svg,
            "<path d=\"M{LEFT} {at:.1}H{WIDTH}\" class=tick /><text x=0 y={:.1}>{label}</text>",
            at + 4.0
        );
    }
    let step = (end / 8_000 + 1) * 1_000;
    for ms in (0..=end).step_by(step as usize) {
        let _ =
            write!(svg, "<text x={:.1} y={} text-anchor=middle>{}</text>", x(ms), HEIGHT - 6.0, seconds(ms));
    }
    for (class, size, good) in [("info", 3, true), ("bad", 6, false)] {
        let _ = write!(svg, "<path class=\"writes {class}\" stroke-width={size} d=\"");
        for (ended, took, _) in drill.samples.iter().filter(|sample| sample.2 == good) {
            let _ = write!(svg, "M{:.1} {:.1}h0", x(*ended), y(*took));
        }
        svg.push_str("\" />");
    }
    let limit =
        drill.outage_ms.filter(|_| drill.misses_rto()).map(|(from, _)| from + drill.max_without_writes_ms);
    for (at, label, anchor, dashes) in
        [(drill.fault_ms, "fault", "end", "none"), (limit, "limit", "start", "4")]
    {
        let Some(at) = at.map(x) else { continue };
        let _ = write!(
            svg,
            "<path class=mark stroke-dasharray={dashes} d=\"M{at:.1} {TOP}V{floor}\" />\
             <text x={at:.1} y=12 text-anchor={anchor}>{label}</text>"
        );
    }
    svg + "</svg>"
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_page_has_every_drill_and_no_foreign_markup() {
        let mut failed = Measurement::new(Drill::LeaderKill, Duration::from_millis(500));
        failed.samples = vec![(500, 2.5, true), (900, 3.0, false), (1_212, 700.0, true)];
        failed.evaluate_samples(1_212);
        failed.decide();
        let mut skipped = Measurement::new(Drill::DiskFull, Duration::from_secs(5));
        skipped.stop(Verdict::Skipped, "<script>");
        let run =
            DrillRun { started: 0, version: "1.0".to_owned(), live: false, drills: vec![failed, skipped] };
        let page = render(&run);
        for text in [
            "<b>FAILED</b> leader-kill failed. disk-full skipped.",
            "<td class=failed>0.71 s",
            "0.70 s",
            "&lt;script&gt;",
        ] {
            assert!(page.contains(text), "{text}: {page}");
        }
        assert_eq!((page.matches("<svg").count(), page.matches("h0").count()), (1, 3));
        assert!(!page.contains("<script") && !page.contains("http"), "it needs no other file");
    }
}
