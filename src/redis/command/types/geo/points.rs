//! `GEOADD`, and the commands that return the position of members: `GEOPOS`, `GEOHASH`, `GEODIST`.

use super::area::distance;
use super::{grid, parse_point, reply_distance, reply_point, unit};
use crate::command::types::zset::{AddOptions, Zset, add};
use crate::command::{Ctx, Failure, Outcome};
use crate::resp::Encoder;

pub(super) fn geoadd(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut options = AddOptions::default();
    let mut rest = &args[2..];
    while let [name, tail @ ..] = rest {
        match name.to_ascii_lowercase().as_slice() {
            b"nx" => options.only_absent = true,
            b"xx" => options.only_present = true,
            b"ch" => options.changed = true,
            _ => break,
        }
        rest = tail;
    }

    let (members, remainder) = rest.as_chunks::<3>();
    if members.is_empty() || !remainder.is_empty() || options.only_absent && options.only_present {
        return Err(Failure::SYNTAX);
    }

    let members = members
        .iter()
        .map(|[longitude, latitude, name]| Ok((grid::score(parse_point(longitude, latitude)?), *name)))
        .collect::<Result<Vec<_>, Failure>>()?;
    add(ctx, args[1], options, &members, out)
}

/// Writes one reply per requested member, using `on_found` if the member exists and `on_missing` otherwise.
fn reply_per_member(
    ctx: &mut Ctx<'_>,
    args: &[&[u8]],
    out: &mut Encoder,
    on_missing: fn(&mut Encoder),
    on_found: impl Fn(grid::GeoPoint, &mut Encoder),
) -> Outcome {
    let zset = Zset::open(ctx, args[1])?;
    out.array(args.len() - 2);
    for name in &args[2..] {
        match zset.as_ref().map_or(Ok(None), |zset| zset.score(name))? {
            Some(score) => on_found(grid::point_of(score), out),
            None => on_missing(out),
        }
    }
    Ok(())
}

pub(super) fn geopos(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    reply_per_member(ctx, args, out, Encoder::null_array, reply_point)
}

pub(super) fn geohash(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    reply_per_member(ctx, args, out, Encoder::null, |point, out| out.bulk(grid::to_base32(point).as_bytes()))
}

pub(super) fn geodist(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let unit = match &args[4..] {
        [] => 1.0,
        [name] => unit(name)?,
        _ => return Err(Failure::SYNTAX),
    };
    let zset = Zset::open(ctx, args[1])?;
    let score = |name| zset.as_ref().map_or(Ok(None), |zset| zset.score(name));
    match (score(args[2])?, score(args[3])?) {
        (Some(a), Some(b)) => reply_distance(distance(grid::point_of(a), grid::point_of(b)) / unit, out),
        _ => out.null(),
    }
    Ok(())
}
