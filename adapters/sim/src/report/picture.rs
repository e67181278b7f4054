//! Events as a still picture in SVG, for documents.

use crate::trace::{Happening, TraceEvent};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::ops::RangeInclusive;

const WIDTH: f64 = 900.0;
const LEFT: f64 = 84.0;
/// The width of a letter.
const LETTER: f64 = 6.6;

/// The picture has a background of its own, because the theme of a site may differ from that of the browser.
const STYLE: &str = "svg{--back:#fff;--text:#1b2330;--dim:#5d6878;--bad:#c0261c;--cut:#fdeeec;--write:#c77700;\
--t0:#dfe4ec;--t1:#b5e3c6;--t2:#fde3a4;--t3:#e0d4f5;--t4:#c6e2fa;--t5:#f8d2e2}\
@media(prefers-color-scheme:dark){svg{--back:#12161d;--text:#e3e8f0;--dim:#9aa5b5;--bad:#ff8578;--cut:#301c1e;\
--write:#f0a837;--t0:#333c4b;--t1:#1f5c3a;--t2:#6a5213;--t3:#4b3a75;--t4:#1d4c73;--t5:#6b2f4a}}\
text{font:12px system-ui,sans-serif;fill:var(--text)}path{fill:none;stroke:var(--dim)}.name{font-weight:700}\
.halo{paint-order:stroke;stroke:var(--back);stroke-width:3px;text-anchor:middle}text.bad{fill:var(--bad)}\
path.lost,.off{stroke:var(--bad);stroke-dasharray:4 3}.off{fill:var(--back)}.cut{fill:var(--cut)}\
.write{stroke:var(--write);stroke-width:4}.tip{fill:var(--dim);stroke:none}.back{fill:var(--back)}";

/// The lanes of some steps of a run. It is legible in light and in dark mode.
#[derive(Clone, Debug)]
pub struct Picture<'p> {
    /// What it shows, for those who cannot see it.
    pub title: &'p str,
    /// The events of the whole run.
    pub events: &'p [TraceEvent],
    /// The steps to draw.
    pub steps: RangeInclusive<u64>,
    /// Messages and requests whose names begin with one of these are left out.
    pub hidden: &'p [&'p str],
}

/// A picture while it is drawn.
#[derive(Default)]
struct Canvas {
    columns: Vec<u64>,
    rows: BTreeMap<String, f64>,
    /// Layers from back to front.
    layers: [String; 4],
    /// The centres and half widths of the labels so far.
    taken: Vec<(f64, f64, f64)>,
}

impl Picture<'_> {
    /// Draws it. The same events give the same bytes.
    #[must_use]
    pub fn svg(&self) -> String {
        let events: Vec<_> = self.events.iter().take_while(|event| event.step <= *self.steps.end()).collect();
        let is_shown = |name: &str| !self.hidden.iter().any(|hidden| name.starts_with(hidden));
        let sends: BTreeMap<_, _> = (events.iter().copied())
            .filter_map(|event| match &event.what {
                Happening::Send { frame, name, .. } if is_shown(name) && self.steps.contains(&event.step) => {
                    Some((*frame, event))
                }
                _ => None,
            })
            .collect();
        let spans = spans_of(&events);
        let has_column = |event: &&&TraceEvent| match &event.what {
            Happening::Send { frame, .. } | Happening::Receive { frame } | Happening::Drop { frame, .. } => {
                sends.contains_key(frame)
            }
            Happening::Request { name, refusal, .. } => refusal.is_none() && is_shown(name),
            what => matches!(what, Happening::Links { .. } | Happening::Violation { .. }),
        };
        let starts =
            spans.iter().flat_map(|(_, spans)| spans).map(|(step, _)| *step).chain([*self.steps.start()]);
        let columns: BTreeSet<_> =
            events.iter().filter(has_column).map(|event| event.step).chain(starts).collect();
        let mut canvas =
            Canvas { columns: columns.range(self.steps.clone()).copied().collect(), ..Canvas::default() };
        let nodes = spans.iter().filter(|(lane, _)| is_node(lane)).count();
        let gap = if sends.is_empty() {
            44.0
        } else if nodes > 3 {
            58.0
        } else {
            78.0
        };
        let mut y = if nodes == 0 { -8.0 } else { 46.0 - gap };
        for (lane, spans) in &spans {
            y += if is_node(lane) { gap } else { 32.0 };
            canvas.lane(lane, y, spans);
        }
        canvas.marks(&events, y + 22.0, &is_shown);
        sends.iter().for_each(|(frame, send)| canvas.message(*frame, send, &events));
        let (height, title) = (y + 22.0, escape(self.title));
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" width=\"{WIDTH}\" role=\"img\">\n\
             <title>{title}</title>\n<style>{STYLE}</style>\n<rect class=\"back\" width=\"100%\" height=\"100%\" rx=\"6\"/>\n{}</svg>\n",
            canvas.layers.concat()
        )
    }
}

impl Canvas {
    /// A step without a column lies between two.
    fn x(&self, step: u64) -> f64 {
        let next = self.columns.partition_point(|column| *column <= step);
        let at = match (next.checked_sub(1), self.columns.get(next)) {
            (None, _) => return LEFT,
            (Some(_), None) if step == u64::MAX => return WIDTH - 10.0,
            (Some(at), _) => at as f64 + if self.columns[at] == step { 0.0 } else { 0.5 },
        };
        // The last labels need room.
        let count = self.columns.len() as f64;
        let last_width = ((WIDTH - LEFT) / count).max(100.0);
        (LEFT + 12.0 + at * (WIDTH - LEFT - 22.0 - last_width) / (count - 1.0).max(1.0)).round()
    }

    fn y(&self, node: u8) -> f64 {
        self.rows.get(&format!("n{node}")).copied().unwrap_or_default()
    }

    fn add(&mut self, layer: usize, element: std::fmt::Arguments<'_>) {
        writeln!(self.layers[layer], "{element}").expect("a string has room");
    }

    /// Writes a text at the first of these places that is free.
    fn label(&mut self, text: &str, places: impl IntoIterator<Item = (f64, f64)>, class: &str) {
        let half = text.chars().count() as f64 * LETTER / 2.0 + 2.0;
        let overlaps = |x: f64, y: f64| {
            self.taken.iter().any(|at| (at.0 - x).abs() < at.2 + half && (at.1 - y).abs() < 13.0)
        };
        let mut inside = places.into_iter().map(|(x, y)| (x.max(LEFT + half - 8.0).min(WIDTH - half), y));
        if let Some((x, y)) = inside.find(|&(x, y)| !overlaps(x, y)) {
            self.taken.push((x, y, half));
            self.add(
                3,
                format_args!(
                    r#"<text class="halo {class}" x="{x:.0}" y="{:.0}">{}</text>"#,
                    y + 4.0,
                    escape(text)
                ),
            );
        }
    }

    fn lane(&mut self, name: &str, y: f64, spans: &[(u64, String)]) {
        self.rows.insert(name.into(), y);
        self.add(3, format_args!(r#"<text class="name" x="10" y="{}">{}</text>"#, y + 4.0, escape(name)));
        let ends = spans.iter().skip(1).map(|(step, _)| *step).chain([u64::MAX]);
        for ((from, label), to) in spans.iter().zip(ends) {
            let (x, width) = (self.x(*from), self.x(to) - self.x(*from));
            if width <= 0.0 || label.is_empty() && !is_node(name) {
                continue;
            }
            let paint = match label.as_str() {
                "down" | "paused" => r#"class="off""#.into(),
                _ => format!(r#"style="fill:var(--t{})""#, tint(label)),
            };
            self.add(
                1,
                format_args!(
                    r#"<rect x="{x}" y="{}" width="{}" height="20" rx="3" {paint}/>"#,
                    y - 10.0,
                    width - 1.0
                ),
            );
            let fits = |text: &&str| text.chars().count() as f64 * LETTER + 6.0 <= width;
            if let Some(text) = [
                label,
                label.split(',').next().unwrap_or_default(),
                label.split([' ', ':']).next().unwrap_or_default(),
            ]
            .into_iter()
            .find(fits)
            {
                self.add(3, format_args!(r#"<text x="{}" y="{}">{}</text>"#, x + 5.0, y + 4.0, escape(text)));
            }
        }
    }

    /// Cut links, writes, requests and the violation.
    fn marks(&mut self, events: &[&TraceEvent], height: f64, is_shown: &dyn Fn(&str) -> bool) {
        for (at, &&TraceEvent { step, node, ref what, .. }) in events.iter().enumerate() {
            let end = |ends: &dyn Fn(&TraceEvent) -> bool| {
                events[at + 1..].iter().find(|later| ends(later)).map_or(u64::MAX, |end| end.step)
            };
            let (x, y) = (self.x(step), self.y(node));
            match what {
                Happening::Links { cut } if !cut.is_empty() => {
                    let width = self.x(end(&|later| matches!(later.what, Happening::Links { .. }))) - x;
                    if width > 0.0 {
                        self.add(
                            0,
                            format_args!(r#"<rect class="cut" x="{x}" width="{width}" height="{height}"/>"#),
                        );
                        self.label("partition", [(x + 34.0, 10.0)], "bad");
                    }
                }
                Happening::Save { .. } if x > LEFT => {
                    let is_end = |later: &TraceEvent| {
                        matches!(later.what, Happening::Durable { .. } | Happening::Crash { .. })
                    };
                    let to = self.x(end(&|later| later.node == node && is_end(later)));
                    self.add(2, format_args!(r#"<path class="write" d="M{x} {}H{to}"/>"#, y + 9.0));
                }
                Happening::Request { name, refusal: None, .. } if x > LEFT && is_shown(name) => {
                    self.label(
                        &format!("▼ {name}"),
                        [(x + name.len() as f64 * LETTER / 2.0 + 2.0, y - 19.0)],
                        "",
                    );
                }
                Happening::Violation { invariant, .. } => {
                    self.label(&format!("violated: {invariant}"), [(WIDTH, 10.0)], "bad")
                }
                _ => {}
            }
        }
    }

    fn message(&mut self, frame: u32, send: &TraceEvent, events: &[&TraceEvent]) {
        let Happening::Send { to, name, fate, .. } = &send.what else { return };
        let end = events.iter().find_map(|event| match event.what {
            Happening::Receive { frame: of } if of == frame => Some((event.step, false)),
            Happening::Drop { frame: of, .. } if of == frame => Some((event.step, true)),
            _ => None,
        });
        let (from, to) = (self.y(send.node), self.y(*to));
        let (side, x1) = ((to - from).signum(), self.x(send.step));
        let y1 = from + side * 10.0;
        let (x2, y2, is_lost) = match end {
            Some((step, is_lost)) => (self.x(step), to - side * if is_lost { 19.0 } else { 11.0 }, is_lost),
            None if fate == "lost" || fate == "cut" => (x1 + 10.0, (y1 + (to - y1) * 0.36).round(), true),
            None => return,
        };
        if is_lost {
            self.add(2, format_args!(r#"<path class="lost" d="M{x1} {y1}L{x2} {y2}"/>"#));
            self.add(
                2,
                format_args!(
                    r#"<path style="stroke:var(--bad);stroke-width:2" d="M{} {}l8 8m0-8l-8 8"/>"#,
                    x2 - 4.0,
                    y2 - 4.0
                ),
            );
        } else {
            let length = ((x2 - x1).powi(2) + (y2 - y1).powi(2)).sqrt();
            let (cos, sin) = ((x2 - x1) / length, (y2 - y1) / length);
            let turn = format!("matrix({cos:.2} {sin:.2} {:.2} {cos:.2} {x2} {y2})", -sin);
            self.add(2, format_args!(r#"<path d="M{x1} {y1}L{x2} {y2}"/><path class="tip" d="M0 0l-8-3.5v7z" transform="{turn}"/>"#));
        }
        let places = [0.5, 0.3, 0.7, 0.2, 0.8].map(|share| (x1 + (x2 - x1) * share, y1 + (y2 - y1) * share));
        let places: Vec<_> = places
            .into_iter()
            .filter(|(_, y)| self.rows.values().all(|row| (row - y).abs() > 17.0))
            .collect();
        self.label(name, places, "");
    }
}

/// The lanes of the nodes and then of the actors, each with the steps at which its label changes.
fn spans_of(events: &[&TraceEvent]) -> Vec<(String, Vec<(u64, String)>)> {
    let nodes = events.iter().map(|event| event.node).max().unwrap_or(0);
    let mut lanes: Vec<(String, Vec<(u64, String)>)> =
        (1..=nodes).map(|node| (format!("n{node}"), Vec::new())).collect();
    let mut labels = BTreeMap::new();
    for &TraceEvent { step, node, what, .. } in events {
        let (lane, label) = match what {
            Happening::Actor { name, label } => (name.clone(), label.as_str()),
            Happening::Crash { .. } => (format!("n{node}"), "down"),
            Happening::Pause => (format!("n{node}"), "paused"),
            Happening::Start | Happening::Resume => {
                (format!("n{node}"), labels.get(node).copied().unwrap_or(""))
            }
            Happening::State { label, .. } => {
                labels.insert(*node, label.as_str());
                (format!("n{node}"), label.as_str())
            }
            _ => continue,
        };
        let at = lanes.iter().position(|(name, _)| *name == lane).unwrap_or(lanes.len());
        lanes.extend((at == lanes.len()).then(|| (lane, Vec::new())));
        if lanes[at].1.last().is_none_or(|(_, last)| last != label) {
            lanes[at].1.push((*step, label.into()));
        }
    }
    lanes
}

fn is_node(lane: &str) -> bool {
    lane.strip_prefix('n').is_some_and(|number| number.parse::<u8>().is_ok())
}

/// As `tint` in `lanes.js`.
fn tint(label: &str) -> u32 {
    match label.split([' ', ':']).next().unwrap_or_default() {
        "" | "Follower" => 0,
        "Leader" | "holds" | "committed" | "accepts" | "booked" => 1,
        "Candidate" | "in" | "waits" => 2,
        "PreCandidate" => 3,
        "aborted" | "refuses" => 5,
        word => 1 + word.chars().map(u32::from).sum::<u32>() % 5,
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
