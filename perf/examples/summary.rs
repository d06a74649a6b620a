//! Draws the chart of the README from stored results: the speed of Ashlar relative to Vitastor and to Ceph.
//!
//! ```sh
//! cargo run -p ashlar-perf --example summary -- perf/results/2027-01-08 docs/plots/summary.svg
//! ```
//!
//! The labels name the versions and settings of those results. Update the labels with the results.

use std::error::Error;
use std::path::Path;
use std::{env, fs};

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// The name of each case in the table of `perf/cluster`, and its label.
const IO_CASES: [(&str, &str); 7] = [
    ("4K-read-1", "4 KiB reads, depth 1"),
    ("4K-read-32", "4 KiB reads, depth 32"),
    ("512K-read-4", "512 KiB reads, depth 4"),
    ("4K-write-1", "4 KiB writes, depth 1"),
    ("4K-write-32", "4 KiB writes, depth 32"),
    ("8K-write-32", "8 KiB writes, depth 32"),
    ("512K-write-4", "512 KiB writes, depth 4"),
];
/// The same for the table of `perf/postgres`.
const POSTGRES_CASES: [(&str, &str); 2] = [("1-clients", "1 client"), ("8-clients", "8 clients")];
/// The name, label and colour of each path that the I/O of a host can take.
const PATHS: [(&str, &str, RGBColor); 2] = [
    ("owner", "through the node that owns the volume", RGBColor(0, 114, 178)),
    ("forwarded", "through another node", RGBColor(230, 159, 0)),
];

// All lengths are in pixels.
const SIZE: (u32, u32) = (830, 484);
const MARGIN: i32 = 18;
const BAR_HEIGHT: i32 = 14;
const ROW_GAP: i32 = 10;

/// Returns the horizontal position of a ratio.
fn position(ratio: f64) -> i32 {
    210 + (ratio * 270.0).round() as i32
}

/// Returns the number in `column` of the line of `table` that starts with the words `key`.
fn cell(table: &str, key: &[&str], column: usize) -> Outcome<f64> {
    let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let word = rows.find(|row| row.starts_with(key)).and_then(|row| row.get(column).copied());
    Ok(word.ok_or_else(|| format!("the results lack {key:?}"))?.parse()?)
}

/// A picture that is filled from top to bottom.
struct Chart<'a> {
    area: DrawingArea<SVGBackend<'a>, Shift>,
    top: i32,
}

impl Chart<'_> {
    /// Writes text that starts at the point `at`, and is vertically centred on that point.
    fn text(&self, text: &str, at: (i32, i32), size: u32, style: FontStyle) -> Outcome {
        let font = TextStyle::from(("sans-serif", size, style)).pos(Pos::new(HPos::Left, VPos::Center));
        Ok(self.area.draw_text(text, &font, at)?)
    }

    fn bar(&self, left: i32, right: i32, colour: RGBColor) -> Outcome {
        let corners = [(left, self.top), (right, self.top + BAR_HEIGHT - 1)];
        Ok(self.area.draw(&Rectangle::new(corners, colour.filled()))?)
    }

    fn legend(&self) -> Outcome {
        for ((_, label, colour), left) in PATHS.into_iter().zip([position(0.0), position(1.3)]) {
            self.bar(left, left + BAR_HEIGHT, colour)?;
            self.text(label, (left + BAR_HEIGHT + 6, self.top + BAR_HEIGHT / 2), 17, FontStyle::Normal)?;
        }
        Ok(())
    }

    /// Draws a comparison with one peer. Each row has a label, and ratios in the order of `PATHS`.
    fn section(&mut self, title: &str, peer: &str, rows: &[(&str, Vec<f64>)]) -> Outcome {
        self.text(title, (MARGIN, self.top + 10), 19, FontStyle::Bold)?;
        self.text(&format!("{peer} = 1"), (position(1.0) + 6, self.top + 36), 17, FontStyle::Normal)?;
        let line_top = self.top + 28;
        self.top += 50;
        for (label, ratios) in rows {
            let middle = self.top + ratios.len() as i32 * BAR_HEIGHT / 2;
            self.text(label, (MARGIN, middle), 18, FontStyle::Normal)?;
            for (&ratio, (.., colour)) in ratios.iter().zip(PATHS) {
                self.bar(position(0.0), position(ratio), colour)?;
                let at = (position(ratio) + 5, self.top + BAR_HEIGHT / 2);
                self.text(&format!("{ratio:.2}"), at, 16, FontStyle::Normal)?;
                self.top += BAR_HEIGHT;
            }
            self.top += ROW_GAP;
        }
        let line = [(position(1.0), line_top), (position(1.0), self.top - ROW_GAP / 2)];
        self.area.draw(&PathElement::new(line, BLACK.stroke_width(2)))?;
        self.top += ROW_GAP;
        Ok(())
    }
}

fn main() -> Outcome {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let [results, file] = &arguments[..] else { return Err("usage: summary RESULTS_FOLDER SVG_FILE".into()) };
    let read = |name| fs::read_to_string(Path::new(results).join(name)).map_err(|it| format!("{name}: {it}"));
    let (io, postgres) = (read("cluster-disk-plain.txt")?, read("postgres.txt")?);
    let (mut io_rows, mut postgres_rows) = (Vec::new(), Vec::new());
    for (case, label) in IO_CASES {
        let ratios = PATHS.iter().map(|(path, ..)| cell(&io, &[case, path], 2));
        io_rows.push((label, ratios.collect::<Outcome<_>>()?));
    }
    for (case, label) in POSTGRES_CASES {
        postgres_rows.push((label, vec![cell(&postgres, &[case], 4)?]));
    }

    let mut chart = Chart { area: SVGBackend::new(file, SIZE).into_drawing_area(), top: MARGIN };
    // An opaque background keeps the chart readable on a dark page.
    chart.area.fill(&WHITE)?;
    chart.section(
        "Ashlar's IOPS relative to Vitastor 3.2, on devices that are 75 % full",
        "Vitastor",
        &io_rows,
    )?;
    chart.section("PostgreSQL transactions relative to Ceph 16, on new volumes", "Ceph", &postgres_rows)?;
    chart.legend()?;
    Ok(chart.area.present()?)
}
