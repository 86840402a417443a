//! SVG line charts with a linear or logarithmic x-axis and a logarithmic y-axis.

use plotters::prelude::{
    ChartBuilder, Color, IntoDrawingArea, IntoLogRange, LineSeries, Palette, Palette99, PathElement,
    SVGBackend, SeriesLabelPosition, WHITE,
};
use serde::Serialize;

const SIZE: (u32, u32) = (860, 480);
const FONT: (&str, u32) = ("sans-serif", 15);

/// A line chart.
#[derive(Debug, Clone, Serialize)]
pub struct Plot {
    /// File name, in the directory of the Markdown page.
    pub file: &'static str,
    /// The caption.
    pub title: String,
    /// Label of the x-axis.
    #[serde(rename = "across")]
    pub x_label: &'static str,
    /// Scale of the x-axis.
    pub scale: Scale,
    /// Label of the y-axis, which is always logarithmic.
    #[serde(rename = "up")]
    pub y_label: &'static str,
    /// The series. There must be at least one.
    pub lines: Vec<Line>,
}

/// The scale of the x-axis.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Scale {
    /// Logarithmic, base 2.
    #[serde(rename = "doubling")]
    Log2,
    /// Linear.
    #[serde(rename = "even")]
    Linear,
}

impl Scale {
    fn position(self, number: f64) -> f64 {
        match self {
            Scale::Log2 => number.log2(),
            Scale::Linear => number,
        }
    }

    fn number(self, position: f64) -> f64 {
        match self {
            Scale::Log2 => position.exp2(),
            Scale::Linear => position,
        }
    }

    /// Number of tick labels between two axis positions.
    fn labels(self, left: f64, right: f64) -> usize {
        match self {
            Scale::Log2 => (right - left) as usize + 1,
            Scale::Linear => 10,
        }
    }
}

/// One series of a chart.
#[derive(Debug, Clone, Serialize)]
pub struct Line {
    /// The legend label.
    pub name: String,
    /// The `(x, y)` points. All coordinates must be positive.
    pub points: Vec<(f64, f64)>,
}

impl Plot {
    /// Renders the chart.
    pub fn svg(&self) -> anyhow::Result<String> {
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let span = |values: &mut dyn Iterator<Item = f64>| {
            values.fold((f64::MAX, 0.0_f64), |(low, high), value| {
                (low.min(value), high.max(value))
            })
        };
        let (left, right) = span(&mut points().map(|point| self.scale.position(point.0)));
        let (low, high) = span(&mut points().map(|point| point.1));
        let mut text = String::new();
        {
            let area = SVGBackend::with_string(&mut text, SIZE).into_drawing_area();
            area.fill(&WHITE)?;
            let mut chart = ChartBuilder::on(&area)
                .caption(&self.title, ("sans-serif", 18))
                .margin(14)
                .x_label_area_size(44)
                .y_label_area_size(64)
                .build_cartesian_2d(left..right, (low / 1.5..high * 1.5).log_scale().base(2.0))?;
            chart
                .configure_mesh()
                .x_labels(self.scale.labels(left, right))
                .x_label_formatter(&|position: &f64| format!("{:.0}", self.scale.number(*position)))
                .x_desc(self.x_label)
                .y_desc(self.y_label)
                .y_label_formatter(&|value: &f64| value.to_string())
                .y_labels(6)
                .max_light_lines(1)
                .label_style(FONT)
                .draw()?;
            for (index, line) in self.lines.iter().enumerate() {
                let color = Palette99::pick(index).stroke_width(2);
                let points = line.points.iter().map(|(x, y)| (self.scale.position(*x), *y));
                chart
                    .draw_series(LineSeries::new(points, color).point_size(3))?
                    .label(&line.name)
                    .legend(move |(x, y)| PathElement::new(vec![(x, y), (x + 20, y)], color));
            }
            chart
                .configure_series_labels()
                .position(SeriesLabelPosition::UpperRight)
                .background_style(WHITE.mix(0.8))
                .label_font(FONT)
                .draw()?;
            area.present()?;
        }
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_is_drawn_and_named() {
        let line = |name: &str, y: f64| Line {
            name: name.to_owned(),
            points: [1.0, 2.0, 4.0].map(|x| (x, y / x)).into(),
        };
        let plot = Plot {
            file: "time.svg",
            title: "time".to_owned(),
            x_label: "permits",
            scale: Scale::Log2,
            y_label: "seconds",
            lines: vec![line("small ones", 8.0), line("large ones", 0.5)],
        };
        let svg = plot.svg().expect("render");
        for text in ["time", "permits", "seconds", "small ones", "large ones"] {
            assert!(svg.contains(text), "{text}: {svg}");
        }
        assert_eq!(svg.matches("<circle").count(), 6, "one marker per point: {svg}");
        assert!(svg.trim_end().ends_with("</svg>"), "{svg}");
    }
}
