//! A small bar chart of ratios, as SVG.

use std::fmt::Write as _;
use std::path::Path;

use crate::Failed;

/// The width rises with the number of series, so that each bar has room for its value.
const WIDTH_BASE: f64 = 200.0;
const WIDTH_PER_SERIES: f64 = 110.0;
const HEIGHT: f64 = 220.0;
/// The edges of the area with the bars.
const SIDE: f64 = 20.0;
const TOP: f64 = 62.0;
const BOTTOM: f64 = 180.0;
/// The third and the fourth are lighter shades of the first two.
const COLORS: [&str; 4] = ["#1f6fb2", "#d9822b", "#74a9d6", "#e3b07a"];

pub(crate) struct Chart {
    pub(crate) title: String,
    /// What the steps count.
    pub(crate) unit: &'static str,
    pub(crate) steps: Vec<u64>,
    pub(crate) series: Vec<Series>,
}

/// One value for each step.
pub(crate) struct Series {
    pub(crate) name: &'static str,
    pub(crate) values: Vec<f64>,
}

impl Chart {
    pub(crate) fn write(&self, path: &Path) -> Result<(), Failed> {
        let highest = self.series.iter().flat_map(|series| &series.values).copied().fold(1.0, f64::max);
        let y_of = |value: f64| BOTTOM - (BOTTOM - TOP) * value / highest;
        let count = self.series.len() as f64;
        let width = WIDTH_BASE + WIDTH_PER_SERIES * count.max(2.0);
        let step_width = (width - 2.0 * SIDE) / self.steps.len() as f64;
        let bar_width = step_width * 0.8 / count;
        let mut svg = format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{HEIGHT}' font-family='sans-serif' \
             font-size='12' text-anchor='middle'>\n<rect width='100%' height='100%' fill='white'/>\n"
        );
        svg += &text((width / 2.0, 18.0), "black", &self.title);
        for ((index, series), color) in (0..).map(f64::from).zip(&self.series).zip(COLORS) {
            let legend_x = width / 2.0 + (index + 0.5 - count / 2.0) * WIDTH_PER_SERIES;
            svg += &text((legend_x, 36.0), color, &format!("■ {}", series.name));
            for (step, value) in (0..).map(f64::from).zip(&series.values) {
                let (x, y) = (SIDE + (step + 0.1) * step_width + index * bar_width, y_of(*value));
                let (width, height) = (bar_width - 2.0, BOTTOM - y);
                writeln!(
                    svg,
                    "<rect x='{x:.0}' y='{y:.0}' width='{width:.0}' height='{height:.0}' fill='{color}'/>"
                )?;
                svg += &text((x + width / 2.0, y - 4.0), "black", &format!("{value:.1}"));
            }
        }
        writeln!(
            svg,
            "<path d='M{SIDE} {:.0}H{}' stroke='black' stroke-dasharray='3'/>",
            y_of(1.0),
            width - SIDE
        )?;
        for (index, step) in (0..).map(f64::from).zip(&self.steps) {
            svg += &text((SIDE + (index + 0.5) * step_width, BOTTOM + 16.0), "black", &step.to_string());
        }
        svg += &text((width / 2.0, BOTTOM + 32.0), "black", self.unit);
        Ok(std::fs::write(path, svg + "</svg>\n")?)
    }
}

fn text((x, y): (f64, f64), color: &str, text: &str) -> String {
    format!("<text x='{x:.0}' y='{y:.0}' fill='{color}'>{text}</text>\n")
}
