//! Bar charts of suites, with one bar per target and case, and line charts of timelines.

use std::path::Path;

use plotters::coord::Shift;
use plotters::prelude::*;

use super::timeline::Period;
use super::{Spread, Suite, Timeline};

/// Colours of the targets, in order, from the colour-blind-safe Okabe-Ito palette.
const COLOURS: [RGBColor; 6] = [
    RGBColor(0, 114, 178),
    RGBColor(230, 159, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(86, 180, 233),
    RGBColor(213, 94, 0),
];
const WIDTH: u32 = 1000;
/// Height of a bar, in pixels.
const BAR: u32 = 14;
/// Fraction of a row that a case's bars fill; the rest is spacing.
const FILLED: f64 = 0.8;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// A plot could not be drawn.
#[derive(Debug, thiserror::Error)]
#[error("cannot draw {file}: {cause}")]
pub struct PlotError {
    file: String,
    cause: String,
}

/// Draws the IOPS of `suite` into the SVG `file`, on a logarithmic scale.
///
/// # Errors
/// The file cannot be written.
pub fn draw(suite: &Suite, file: &Path) -> Result<(), PlotError> {
    let height = 110 + suite.cases.len() as u32 * (suite.targets.len() as u32 * BAR + 6);
    render(file, height, |area| bars(suite, area))
}

/// Draws the IOPS and the latency of `timeline` into the SVG `file`.
///
/// # Errors
/// The file cannot be written.
pub fn draw_timeline(timeline: &Timeline, file: &Path) -> Result<(), PlotError> {
    render(file, 560, |area| lines(timeline, area).map_err(|error| error.to_string()))
}

fn render(
    file: &Path,
    height: u32,
    paint: impl FnOnce(&Area<'_>) -> Result<(), String>,
) -> Result<(), PlotError> {
    let area = SVGBackend::new(file, (WIDTH, height)).into_drawing_area();
    paint(&area)
        .and_then(|()| area.present().map_err(|error| error.to_string()))
        .map_err(|cause| PlotError { file: file.display().to_string(), cause })
}

fn bars(suite: &Suite, area: &Area<'_>) -> Result<(), String> {
    let text = |error: DrawingAreaErrorKind<_>| error.to_string();
    area.fill(&WHITE).map_err(text)?;
    let all = suite.cases.iter().flat_map(|case| case.targets.values()).map(|measured| measured.iops);
    let least = all.clone().map(|iops| iops.min).fold(f64::MAX, f64::min).max(1.0);
    let greatest = all.map(|iops| iops.max).fold(least, f64::max);
    let rows = suite.cases.len();
    let mut chart = ChartBuilder::on(area)
        .caption(format!("IOPS, {} {}", suite.protocol, suite.volume), ("sans-serif", 20))
        .margin(12)
        .x_label_area_size(36)
        .y_label_area_size(150)
        .build_cartesian_2d((least / 2.0..greatest * 8.0).log_scale(), 0.0..rows as f64)
        .map_err(text)?;
    chart
        .configure_mesh()
        .disable_y_mesh()
        .y_labels(0)
        .x_desc("IOPS")
        .x_label_formatter(&|iops| format!("{iops:.0}"))
        .draw()
        .map_err(text)?;
    for (index, target) in suite.targets.iter().enumerate() {
        let colour = COLOURS[index % COLOURS.len()];
        let measured = suite.cases.iter().enumerate().filter_map(|(row, case)| {
            // The first case is at the top.
            let bottom = (rows - 1 - row) as f64;
            let step = FILLED / suite.targets.len() as f64;
            let top = bottom + (1.0 + FILLED) / 2.0 - index as f64 * step;
            Some((case.targets.get(target)?.iops, top - step, top))
        });
        let left = least / 2.0;
        let bar = |(iops, from, to): &(Spread, f64, f64)| {
            Rectangle::new([(left, *from), (iops.median, *to)], colour.filled())
        };
        let measured: Vec<_> = measured.collect();
        chart
            .draw_series(measured.iter().map(bar))
            .map_err(text)?
            .label(target)
            .legend(move |(x, y)| Rectangle::new([(x, y - 5), (x + 14, y + 5)], colour.filled()));
        let whisker = |(iops, from, to): &(Spread, f64, f64)| {
            PathElement::new([(iops.min, (from + to) / 2.0), (iops.max, (from + to) / 2.0)], BLACK)
        };
        chart.draw_series(measured.iter().map(whisker)).map_err(text)?;
    }
    for (row, case) in suite.cases.iter().enumerate() {
        let (_, y) = chart.backend_coord(&(least / 2.0, (rows - 1 - row) as f64 + 0.5));
        area.draw(&Text::new(case.name.clone(), (16, y - 6), ("sans-serif", 13))).map_err(text)?;
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperRight)
        .background_style(WHITE.mix(0.8))
        .border_style(BLACK)
        .draw()
        .map_err(text)
}

fn lines(timeline: &Timeline, area: &Area<'_>) -> Result<(), DrawingAreaErrorKind<std::io::Error>> {
    area.fill(&WHITE)?;
    let (top, bottom) = area.split_vertically(270);
    let intervals = &timeline.intervals;
    let time = 0.0..intervals.last().map_or(1.0, |last| last.start + last.seconds);
    let middle = |period: &Period| period.start + period.seconds / 2.0;
    let whole = |value: &f64| format!("{value:.0}");
    let builder = |area| {
        let mut builder = ChartBuilder::on(area);
        builder.margin(12).x_label_area_size(36).y_label_area_size(70);
        builder
    };

    let iops_max = intervals.iter().map(|period| period.iops).fold(1.0, f64::max) * 1.25;
    let mut iops = builder(&top).build_cartesian_2d(time.clone(), 0.0..iops_max)?;
    let mut mesh = iops.configure_mesh();
    mesh.disable_mesh().y_desc("IOPS").x_label_formatter(&whole).y_label_formatter(&whole).draw()?;
    let points: Vec<_> = intervals.iter().map(|period| (middle(period), period.iops)).collect();
    iops.draw_series([PathElement::new(points, COLOURS[0].stroke_width(2))])?;

    let all = intervals.iter().filter_map(|period| period.latency_us);
    let greatest = all.clone().map(|[_, p99, _]| p99).fold(1.0, f64::max);
    let least = all.map(|[p50, ..]| p50).fold(greatest, f64::min).max(1.0);
    let (low, high) = (least / 2.0, greatest * 4.0);
    let mut latency = builder(&bottom).build_cartesian_2d(time, (low..high).log_scale())?;
    let mut mesh = latency.configure_mesh();
    mesh.disable_mesh().x_desc("seconds").y_desc("latency, us");
    mesh.x_label_formatter(&whole).y_label_formatter(&whole).draw()?;
    for (index, name) in ["median", "p99"].into_iter().enumerate() {
        let style = COLOURS[index].stroke_width(2);
        let point = |period: &Period| Some((middle(period), period.latency_us?[index]));
        latency
            .draw_series([PathElement::new(intervals.iter().filter_map(point).collect::<Vec<_>>(), style)])?
            .label(name)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 14, y)], style));
    }
    latency.configure_series_labels().position(SeriesLabelPosition::UpperRight).draw()?;

    for (index, (name, Period { start, .. })) in timeline.phases.iter().enumerate().skip(1) {
        iops.draw_series([PathElement::new([(*start, 0.0), (*start, iops_max)], BLACK.mix(0.4))])?;
        latency.draw_series([PathElement::new([(*start, low), (*start, high)], BLACK.mix(0.4))])?;
        // Two rows, because a phase may be shorter than its name.
        let (x, y) = iops.backend_coord(&(*start, iops_max));
        area.draw(&Text::new(name.clone(), (x + 4, y + 16 * i32::from(index % 2 == 0)), ("sans-serif", 14)))?;
    }
    Ok(())
}
