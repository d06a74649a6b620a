//! Bar charts of suites: one bar per target and case, with the spread of its measurements.

use std::path::Path;

use plotters::coord::Shift;
use plotters::prelude::*;

use super::{Spread, Suite};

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
    let area = SVGBackend::new(file, (WIDTH, height)).into_drawing_area();
    bars(suite, &area)
        .and_then(|()| area.present().map_err(|error| error.to_string()))
        .map_err(|cause| PlotError { file: file.display().to_string(), cause })
}

fn bars(suite: &Suite, area: &DrawingArea<SVGBackend<'_>, Shift>) -> Result<(), String> {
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
