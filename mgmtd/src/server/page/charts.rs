//! The charts of the page, as SVG.

use common::{env::WallTime, text};
use maud::{Markup, html};

use crate::leader::traffic::{HISTORY_SECONDS, SAMPLE_SECONDS, Traffic};

/// A chart shows at least this much time, so that a new leader has something to show soon.
const SPAN_MIN_SECONDS: u64 = 120;

/// A chart with two lines.
struct Chart {
    title: &'static str,
    lines: [&'static str; 2],
    show: fn(f64) -> String,
}

/// In the order of `traffic::Values`.
const CHARTS: [Chart; 3] = [
    Chart {
        title: "Throughput",
        lines: ["reads", "writes"],
        show: |bytes| format!("{}/s", text::bytes(bytes as u64)),
    },
    Chart {
        title: "IOPS",
        lines: ["reads", "writes"],
        show: |count| format!("{count:.0}"),
    },
    Chart {
        title: "Latency",
        lines: ["typical disk", "slowest"],
        show: |micros| format!("{:.1} ms", micros / 1000.0),
    },
];

pub(super) fn charts(traffic: &Traffic, now: WallTime) -> Markup {
    let (Some(first), Some(last)) = (traffic.0.front(), traffic.0.back()) else {
        return html! {};
    };
    let end = (now.0 / 1_000_000_000 / SAMPLE_SECONDS * SAMPLE_SECONDS).max(last.second);
    let span = (end - first.second).clamp(SPAN_MIN_SECONDS, HISTORY_SECONDS);
    html! {
        h2 { "Traffic of the disks " span.quiet { "in the last " (text::duration(span)) "; writes count on each replica" } }
        div.grid {
            @for (index, chart) in CHARTS.iter().enumerate() {
                @let most = traffic.0.iter().flat_map(|it| it.values[index]).fold(1.0, f64::max);
                div.node.chart {
                    b { (chart.title) } " " span.quiet { "up to " ((chart.show)(most)) }
                    svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label=(chart.title) {
                        @for line in 0..2 {
                            @let points = traffic.0.iter().map(|it| {
                                let x = 100.0 - 100.0 * (end - it.second) as f64 / span as f64;
                                format!("{x:.1},{:.1} ", 98.0 - 96.0 * it.values[index][line] / most)
                            });
                            polyline.(format!("line{line}")) points=(points.collect::<String>()) {}
                        }
                    }
                    @for line in 0..2 {
                        span.(format!("line{line}")) { (chart.lines[line]) " " ((chart.show)(last.values[index][line])) } " "
                    }
                }
            }
        }
    }
}
