//! `GEOSEARCH` and similar commands: find the members within a circle or a box, and return or store them.
//!
//! Options are parsed in order with the set open, since the centre may be one of its members.

use super::area::{Area, Shape};
use super::grid::{self, GeoPoint};
use super::{parse_point, reply_distance, reply_point, unit};
use crate::command::db::{RowOrder, SortRow, SortedRows};
use crate::command::model::arguments::Arguments;
use crate::command::model::data_errors;
use crate::command::model::number::integer;
use crate::command::types::zset::{NewZset, Zset, parse_score};
use crate::command::{Ctx, Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::coding::{get_u64, put_u64};
use std::ops::ControlFlow;

/// Which geo search command is running.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum GeoCommand {
    /// `GEORADIUS`: a point and a radius precede the options.
    Point { stores: bool },
    /// `GEORADIUSBYMEMBER`: a member and a radius precede the options.
    Member { stores: bool },
    /// `GEOSEARCH`.
    Search,
    /// `GEOSEARCHSTORE`.
    SearchStore,
}

impl GeoCommand {
    /// Returns true for `GEOSEARCH` and `GEOSEARCHSTORE`, which take the search area as options.
    fn searches(self) -> bool {
        matches!(self, GeoCommand::Search | GeoCommand::SearchStore)
    }
}

/// The destination of the result.
#[derive(Clone, Copy)]
struct Target<'a> {
    key: &'a [u8],
    /// Whether the scores are distances.
    distances: bool,
}

/// The parsed request.
#[derive(Default)]
struct Query<'a> {
    /// The centre; `None` if it was given as a member and the set does not exist.
    middle: Option<GeoPoint>,
    has_centre: bool,
    shape: Option<Shape>,
    /// The unit of distances, in metres.
    unit: f64,
    with_distance: bool,
    with_score: bool,
    with_point: bool,
    /// Whether the farthest members come first; `None` if the order does not matter.
    descending: Option<bool>,
    count: Option<u64>,
    any: bool,
    target: Option<Target<'a>>,
}

fn parse_length(text: &[u8], error_text: &'static str) -> Result<f64, Failure> {
    parse_score(text).ok_or(Failure::Text(error_text))
}

impl<'a> Query<'a> {
    fn set_radius(&mut self, radius: &[u8], name: &[u8]) -> Outcome {
        let radius = parse_length(radius, "ERR need numeric radius")?;
        if radius < 0.0 {
            return Err(Failure::Text("ERR radius cannot be negative"));
        }
        self.unit = unit(name)?;
        self.shape = Some(Shape::Circle(radius * self.unit));
        Ok(())
    }

    fn set_box(&mut self, width: &[u8], height: &[u8], name: &[u8]) -> Outcome {
        let width = parse_length(width, "ERR need numeric width")?;
        let height = parse_length(height, "ERR need numeric height")?;
        if width < 0.0 || height < 0.0 {
            return Err(Failure::Text("ERR height or width cannot be negative"));
        }
        self.unit = unit(name)?;
        self.shape = Some(Shape::Box(width * self.unit, height * self.unit));
        Ok(())
    }

    /// Sets the centre to a member.
    fn set_member(&mut self, zset: Option<&Zset<'_, '_>>, name: &[u8]) -> Outcome {
        self.has_centre = true;
        if let Some(zset) = zset {
            let score = zset.score(name)?.ok_or(data_errors::GEO_NO_MEMBER)?;
            self.middle = Some(grid::point_of(score));
        }
        Ok(())
    }

    /// Parses the positional arguments. Returns the index of the first option.
    fn parse_positional(
        &mut self,
        zset: Option<&Zset<'_, '_>>,
        kind: GeoCommand,
        args: &[&'a [u8]],
    ) -> Result<usize, Failure> {
        match kind {
            GeoCommand::Point { .. } => {
                self.middle = Some(parse_point(args[2], args[3])?);
                self.set_radius(args[4], args[5])?;
                Ok(6)
            }
            GeoCommand::Member { .. } => {
                // If the set does not exist, Redis does not check the radius.
                if zset.is_some() {
                    self.set_member(zset, args[2])?;
                    self.set_radius(args[3], args[4])?;
                }
                Ok(5)
            }
            GeoCommand::Search => Ok(2),
            GeoCommand::SearchStore => {
                self.target = Some(Target { key: args[1], distances: false });
                Ok(3)
            }
        }
    }

    fn parse(&mut self, zset: Option<&Zset<'_, '_>>, kind: GeoCommand, args: &[&'a [u8]]) -> Outcome {
        let searches = kind.searches();
        let stores = matches!(kind, GeoCommand::Point { stores: true } | GeoCommand::Member { stores: true });
        let mut by_point = None;
        let mut rest = Arguments(args);
        while let Some(name) = rest.word() {
            match name.to_ascii_lowercase().as_slice() {
                b"withdist" => self.with_distance = true,
                b"withhash" => self.with_score = true,
                b"withcoord" => self.with_point = true,
                b"any" => self.any = true,
                b"asc" => self.descending = Some(false),
                b"desc" => self.descending = Some(true),
                b"count" => {
                    let count = u64::try_from(integer(rest.value()?)?).ok().filter(|count| *count > 0);
                    self.count = Some(count.ok_or(Failure::Text("ERR COUNT must be > 0"))?);
                }
                b"store" if stores => self.target = Some(Target { key: rest.value()?, distances: false }),
                b"storedist" if stores => self.target = Some(Target { key: rest.value()?, distances: true }),
                b"storedist" if kind == GeoCommand::SearchStore => {
                    self.target = self.target.map(|target| Target { distances: true, ..target });
                }
                b"frommember" if searches && by_point != Some(true) => {
                    by_point = Some(false);
                    self.set_member(zset, rest.value()?)?;
                }
                b"fromlonlat" if searches && by_point != Some(false) => {
                    by_point = Some(true);
                    self.middle = Some(parse_point(rest.value()?, rest.value()?)?);
                    self.has_centre = true;
                }
                b"byradius" if searches && !matches!(self.shape, Some(Shape::Box(..))) => {
                    self.set_radius(rest.value()?, rest.value()?)?;
                }
                b"bybox" if searches && !matches!(self.shape, Some(Shape::Circle(_))) => {
                    self.set_box(rest.value()?, rest.value()?, rest.value()?)?;
                }
                _ => return Err(Failure::SYNTAX),
            }
        }
        Ok(())
    }

    /// Rejects conflicting or missing options. `command_name` is spelled as the client sent it.
    fn check(&self, kind: GeoCommand, command_name: &[u8]) -> Outcome {
        let command_name = String::from_utf8_lossy(command_name);
        let searches = kind.searches();
        let text = if self.target.is_some() && (self.with_distance || self.with_score || self.with_point) {
            let what = if searches { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            format!("ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
        } else if searches && !self.has_centre {
            format!("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {command_name}")
        } else if searches && self.shape.is_none() {
            format!("ERR exactly one of BYRADIUS and BYBOX can be specified for {command_name}")
        } else if self.any && self.count.is_none() {
            "ERR the ANY argument requires COUNT argument".to_owned()
        } else {
            return Ok(());
        };
        Err(Failure::Message(text))
    }

    /// Finds the members, in the requested order. Each row has the distance in metres, the member and its score.
    fn run(&self, zset: &mut Zset<'_, '_>, area: Area) -> Result<SortedRows, Failure> {
        // `COUNT` without `ANY` implies `ASC`, so that the nearest members are returned.
        let mut found = zset.sorter(match self.descending.or((self.count.is_some() && !self.any).then_some(false)) {
            Some(is_descending) => RowOrder::NUMBER.descending(is_descending),
            None => RowOrder::UNSORTED,
        });
        let limit = if self.any { self.count.unwrap_or(u64::MAX) } else { u64::MAX };
        let mut extra = Vec::new();
        for cell in area.cells() {
            if found.len() >= limit {
                break;
            }
            let (low, high) = cell.scores();
            zset.visit_scores(low, high, &mut |score, name| {
                if let Some(distance) = area.holds(grid::point_of(score)) {
                    extra.clear();
                    put_u64(&mut extra, score.to_bits());
                    found.push(SortRow { number: distance, name, extra: &extra });
                }
                if found.len() >= limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }

        let mut found = found.finish()?;
        found.truncate(self.count.unwrap_or(u64::MAX));
        Ok(found)
    }

    fn reply(&self, ctx: &Ctx<'_>, found: SortedRows, out: &mut Encoder) -> Outcome {
        let Query { with_distance, with_score, with_point, unit, .. } = *self;
        let extras = [with_distance, with_score, with_point].iter().filter(|extras| **extras).count();
        out.array(found.len() as usize);
        found.reply(ctx, out, move |row, out| {
            if extras > 0 {
                out.array(1 + extras);
            }
            out.bulk(row.name);
            if with_distance {
                reply_distance(row.number / unit, out);
            }
            if with_score {
                out.integer(score_of(row) as i64);
            }
            if with_point {
                reply_point(grid::point_of(score_of(row)), out);
            }
        })
    }
}

fn score_of(row: SortRow<'_>) -> f64 {
    f64::from_bits(get_u64(row.extra, 0).expect("each row has a score"))
}

/// Implements all `GEORADIUS` and `GEOSEARCH` variants.
pub(super) fn search(ctx: &mut Ctx<'_>, kind: GeoCommand, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let source = if kind == GeoCommand::SearchStore { args[2] } else { args[1] };
    ctx.reads(true);
    let mut zset = Zset::open(ctx, source)?;
    let mut query = Query::default();
    let options = query.parse_positional(zset.as_ref(), kind, args)?;
    query.parse(zset.as_ref(), kind, &args[options..])?;
    query.check(kind, args[0])?;
    let mut found = match (&mut zset, query.middle, query.shape) {
        (Some(zset), Some(middle), Some(shape)) => query.run(zset, Area { middle, shape })?,
        _ => SortedRows::default(),
    };
    drop(zset);
    let Some(target) = query.target else { return query.reply(ctx, found, out) };

    ctx.count_changes(found.len());
    let mut result = NewZset::new(ctx, target.key);
    while let Some(row) = found.next()? {
        result.push(if target.distances { row.number / query.unit } else { score_of(row) }, row.name);
    }
    drop(found);
    ctx.reads(false);
    let event = if kind == GeoCommand::SearchStore { "geosearchstore" } else { "georadiusstore" };
    result.store(ctx, event, out)
}
