//! Plots a run as SVG: write IOPS in the upper panel, latency on a logarithmic scale in the lower one.

use std::fmt::Write;

/// The measurements of one second.
#[derive(Clone, Copy, Debug)]
pub struct Interval {
    pub count: u64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    /// The longest time in milliseconds for which one task monopolized the reactor.
    pub stall_ms: f64,
}

impl Interval {
    const fn percentiles(&self) -> [f64; 3] {
        [self.p50_us, self.p99_us, self.p999_us]
    }

    pub fn print(&self, name: &str) {
        let Self { count, p50_us, p99_us, p999_us, stall_ms } = self;
        let rate = *count as f64 / 1e3;
        println!("{name:>6} {rate:>9.1} {p50_us:>9.1} {p99_us:>9.1} {p999_us:>9.1} {stall_ms:>9.1}");
    }
}

const WIDTH: f64 = 900.0;
const LEFT: f64 = 70.0;
const RIGHT: f64 = 880.0;
/// Names and colours of [`Interval::percentiles`].
const LATENCIES: [(&str, &str); 3] = [("p50", "#2a6fbb"), ("p99", "#d07b1f"), ("p99.9", "#b3261e")];

/// A panel's vertical position and value range.
struct Panel {
    top: f64,
    bottom: f64,
    low: f64,
    high: f64,
}

impl Panel {
    fn y(&self, value: f64) -> f64 {
        let part = (value - self.low) / (self.high - self.low);
        self.bottom - part.clamp(0.0, 1.0) * (self.bottom - self.top)
    }

    fn line(&self, out: &mut String, colour: &str, values: impl ExactSizeIterator<Item = f64>) {
        let last = values.len().saturating_sub(1).max(1) as f64;
        let point =
            |(at, value)| format!("{:.1},{:.1}", LEFT + (RIGHT - LEFT) * at as f64 / last, self.y(value));
        let points: Vec<_> = values.enumerate().map(point).collect();
        let points = points.join(" ");
        let _ = writeln!(out, r#"<polyline fill="none" stroke="{colour}" points="{points}"/>"#);
    }

    fn mark(&self, out: &mut String, value: f64, label: &str) {
        let y = self.y(value);
        let _ = writeln!(
            out,
            r##"<line x1="{LEFT}" x2="{RIGHT}" y1="{y:.1}" y2="{y:.1}" stroke="#ddd"/><text x="{}" y="{:.1}" text-anchor="end">{label}</text>"##,
            LEFT - 6.0,
            y + 4.0
        );
    }
}

fn text(out: &mut String, x: f64, y: f64, colour: &str, text: &str) {
    let _ = writeln!(out, r#"<text x="{x}" y="{y}" fill="{colour}">{text}</text>"#);
}

/// Renders `seconds` as an SVG document.
#[must_use]
pub fn svg(title: &str, seconds: &[Interval]) -> String {
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} 560\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n"
    );
    text(&mut out, LEFT, 22.0, "black", title);
    rates(&mut out, seconds);
    latencies(&mut out, seconds);
    text(&mut out, LEFT, 552.0, "black", &format!("seconds 1 to {}", seconds.len()));
    out.push_str("</svg>\n");
    out
}

fn rates(out: &mut String, seconds: &[Interval]) {
    let highest = seconds.iter().map(|second| second.count).max().unwrap_or(0) as f64 / 1e3;
    let step = [1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1e3];
    let step = step.into_iter().find(|step| highest / step <= 6.0).unwrap_or(1e4);
    let marks = (highest / step).ceil().max(1.0);
    let panel = Panel { top: 50.0, bottom: 260.0, low: 0.0, high: marks * step };
    for mark in 0..=marks as u32 {
        let value = f64::from(mark) * step;
        panel.mark(out, value, &format!("{value}"));
    }
    text(out, LEFT, 42.0, "black", "write kIOPS");
    panel.line(out, "#2a6fbb", seconds.iter().map(|second| second.count as f64 / 1e3));
}

fn latencies(out: &mut String, seconds: &[Interval]) {
    let decade = |value: f64| value.max(1.0).log10();
    let highest = seconds.iter().map(|second| decade(second.p999_us).ceil()).fold(1.0, f64::max);
    let panel = Panel { top: 310.0, bottom: 530.0, low: 0.0, high: highest };
    for power in 0..=highest as i32 {
        panel.mark(out, f64::from(power), &format!("{} us", 10u64.pow(power as u32)));
    }
    text(out, LEFT, 302.0, "black", "write latency:");
    for (nth, (name, colour)) in LATENCIES.into_iter().enumerate() {
        text(out, LEFT + 100.0 + 50.0 * nth as f64, 302.0, colour, name);
        panel.line(out, colour, seconds.iter().map(|second| decade(second.percentiles()[nth])));
    }
}
