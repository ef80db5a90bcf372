//! Draws our throughput next to that of each other library, as an SVG bar chart with a column for each scenario.

use std::fmt::Write as _;

use anyhow::{Context, Result};

use super::figures::{BACKENDS, Figures};
use crate::{
    number::number,
    plan::Scenario,
    results::{Clients, Row},
    setup::Backend,
    subject::Role,
};

const TITLE: &str = "Lock/unlock cycles per second. Longer is faster, and each group has its own scale.";
const HEADINGS: [&str; 3] = ["1 task, new keys", "64 tasks, new keys", "16 clients on one key"];

// The layout, in pixels.
const LABEL_WIDTH: usize = 170;
const COLUMN_WIDTH: usize = 230;
const MAX_BAR_WIDTH: f64 = 140.0;
const LINE_HEIGHT: usize = 20;

pub(super) fn render(figures: &Figures) -> Result<String> {
    let left = |column: usize| LABEL_WIDTH + column * COLUMN_WIDTH;
    let mut body = text(10, LINE_HEIGHT, false, TITLE);
    let mut y = 5 * LINE_HEIGHT / 2;
    for (column, heading) in HEADINGS.into_iter().enumerate() {
        body += &text(left(column), y, true, heading);
    }
    for backend in BACKENDS {
        // In-process tasks must share a locker to compete.
        let clients = if backend == Backend::Local { Clients::Shared } else { Clients::Each };
        let scenarios = [Scenario::new_keys(1), Scenario::new_keys(64), Scenario::one_key(clients)];
        let groups: [Vec<&Row>; 3] = scenarios.map(|scenario| figures.libraries(backend, scenario).collect());
        y += LINE_HEIGHT / 2;
        for Row { name, role, .. } in &groups[0] {
            y += LINE_HEIGHT;
            let is_ours = *role == Role::Ours;
            let color = if is_ours { "#0b62c4" } else { "#a8b0b9" };
            body += &text(10, y, is_ours, name);
            for (column, group) in groups.iter().enumerate() {
                let row = group.iter().find(|row| row.name == *name);
                let rate = row
                    .with_context(|| format!("{name} has no result for {}", HEADINGS[column]))?
                    .rate
                    .median;
                let fastest = group.iter().map(|row| row.rate.median).fold(0.0, f64::max);
                let width = (MAX_BAR_WIDTH * (rate / fastest)).ceil() as usize;
                let (x, top) = (left(column), y - 12);
                writeln!(body, r#"<rect x="{x}" y="{top}" width="{width}" height="15" fill="{color}"/>"#)?;
                body += &text(x + width + 5, y, false, &number(rate));
            }
        }
    }
    let (width, height) = (left(HEADINGS.len()), y + LINE_HEIGHT);
    // The background keeps the text readable on a dark page.
    Ok(format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="13">
<title>{TITLE}</title>
<rect width="{width}" height="{height}" fill="white"/>
{body}</svg>
"#
    ))
}

fn text(x: usize, y: usize, is_bold: bool, content: &str) -> String {
    let weight = if is_bold { r#" font-weight="bold""# } else { "" };
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x=\"{x}\" y=\"{y}\"{weight}>{content}</text>\n")
}
