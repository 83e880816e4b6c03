//! Geospatial commands. Points are sorted set members whose score is their geohash.
//!
//! | file | content |
//! |---|---|
//! | `grid` | longitude and latitude as 52 bits, cells and their neighbours |
//! | `area` | distances, circles and boxes, and the cells that cover them |
//! | `points` | add members, and return their positions |
//! | `search` | members within an area, returned or stored |
//!
//! Nearby points have similar scores, so a search reads at most nine score ranges regardless of the set's size.
//!
//! Source: `geo.c` of Redis 7, for the order of checks and the error texts.

mod area;
mod grid;
mod points;
mod search;

use super::zset::parse_score;
use crate::command::registry::keys::{Begin, Find, KeySpec, OnKey};
use crate::command::registry::{DENYOOM, GEO, Keys, READONLY, WRITE};
use crate::command::{Command, Failure};
use crate::resp::{Encoder, Protocol};
use grid::{GeoPoint, LATITUDE_MAX, LONGITUDE_MAX};
use search::GeoCommand;

const RADIUS: Keys = Keys::Found(radius_keys);
const POINT_KEYS: &[KeySpec] = &store_key_specs(6);
const MEMBER_KEYS: &[KeySpec] = &store_key_specs(5);

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("geoadd", points::geoadd, "key [NX|XX] [CH] (longitude latitude member)+", Keys::FIRST, WRITE | DENYOOM)
        .docs(GEO, "3.2.0", "O(log(N)) per member", "Adds members with coordinates to a geo set, or moves them."),
    Command::new("geodist", points::geodist, "key member1 member2 [M|KM|FT|MI]", Keys::FIRST, READONLY)
        .docs(GEO, "3.2.0", "O(1)", "Measures the distance from one member of a geo set to another."),
    Command::new("geohash", points::geohash, "key [member]+", Keys::FIRST, READONLY)
        .docs(GEO, "3.2.0", "O(members returned)", "Returns the geohash of each given member."),
    Command::new("geopos", points::geopos, "key [member]+", Keys::FIRST, READONLY)
        .docs(GEO, "3.2.0", "O(members returned)", "Returns the coordinates of each given member."),
    Command::new("georadius", |ctx, args, out| search::search(ctx, GeoCommand::Point { stores: true }, args, out),
        "key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [(COUNT count) [ANY]] [ASC|DESC] [STORE key | STOREDIST key]",
        RADIUS, WRITE | DENYOOM)
        .docs(GEO, "3.2.0", "O(log(N) + members in nearby cells)",
            "Returns or stores the members within a radius of a point.")
        .key_specs(POINT_KEYS).deprecated("6.2.0", "GEOSEARCH and GEOSEARCHSTORE with BYRADIUS"),
    Command::new("georadius_ro", |ctx, args, out| search::search(ctx, GeoCommand::Point { stores: false }, args, out),
        "key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [(COUNT count) [ANY]] [ASC|DESC]",
        Keys::FIRST, READONLY)
        .docs(GEO, "3.2.10", "O(log(N) + members in nearby cells)", "Returns the members within a radius of a point.")
        .deprecated("6.2.0", "GEOSEARCH with BYRADIUS"),
    Command::new("georadiusbymember", |ctx, args, out| search::search(ctx, GeoCommand::Member { stores: true }, args, out),
        "key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [(COUNT count) [ANY]] [ASC|DESC] [STORE key | STOREDIST key]",
        RADIUS, WRITE | DENYOOM)
        .docs(GEO, "3.2.0", "O(log(N) + members in nearby cells)",
            "Returns or stores the members within a radius of a member.")
        .key_specs(MEMBER_KEYS).deprecated("6.2.0", "GEOSEARCH and GEOSEARCHSTORE with BYRADIUS and FROMMEMBER"),
    Command::new("georadiusbymember_ro", |ctx, args, out| search::search(ctx, GeoCommand::Member { stores: false }, args, out),
        "key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [(COUNT count) [ANY]] [ASC|DESC]",
        Keys::FIRST, READONLY)
        .docs(GEO, "3.2.10", "O(log(N) + members in nearby cells)", "Returns the members within a radius of a member.")
        .deprecated("6.2.0", "GEOSEARCH with BYRADIUS and FROMMEMBER"),
    Command::new("geosearch", |ctx, args, out| search::search(ctx, GeoCommand::Search, args, out),
        "key (FROMMEMBER member | FROMLONLAT longitude latitude) ((BYRADIUS radius) M|KM|FT|MI | (BYBOX width) height M|KM|FT|MI) \
         [ASC|DESC] [(COUNT count) [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]", Keys::FIRST, READONLY)
        .docs(GEO, "6.2.0", "O(log(N) + members in nearby cells)", "Returns the members within a circle or a box."),
    Command::new("geosearchstore", |ctx, args, out| search::search(ctx, GeoCommand::SearchStore, args, out),
        "destination source (FROMMEMBER member | FROMLONLAT longitude latitude) \
         ((BYRADIUS radius) M|KM|FT|MI | (BYBOX width) height M|KM|FT|MI) [ASC|DESC] [(COUNT count) [ANY]] [STOREDIST]",
        Keys::Range { first: 1, last: 2, step: 1 }, WRITE | DENYOOM)
        .docs(GEO, "6.2.0", "O(log(N) + members in nearby cells)", "Stores the members within a circle or a box.")
        .key_flags(&["OW update", "RO access"]),
];

/// Returns the key specs for a search that can store its result. `options` is the index of the first option.
const fn store_key_specs(options: isize) -> [KeySpec; 3] {
    const ONE: Find = Find::Range { last: 0, step: 1, limit: 0 };
    [
        KeySpec { uses: "RO access", begin: Begin::Index(1), find: ONE },
        KeySpec { uses: "OW update", begin: Begin::Keyword("STORE", options), find: ONE },
        KeySpec { uses: "OW update", begin: Begin::Keyword("STOREDIST", options), find: ONE },
    ]
}

/// Finds the keys in a `GEORADIUS` or `GEORADIUSBYMEMBER` request. If several destinations are given, the last one
/// wins.
fn radius_keys(args: &[&[u8]], on_key: OnKey<'_>) {
    const OPTIONS_START: usize = 5;
    if args.len() > 1 {
        on_key(1, "RO access");
    }

    let mut at = OPTIONS_START;
    let mut target = None;
    while at + 1 < args.len() {
        if args[at].eq_ignore_ascii_case(b"store") || args[at].eq_ignore_ascii_case(b"storedist") {
            at += 1;
            target = Some(at);
        }
        at += 1;
    }

    if let Some(target) = target {
        on_key(target, "OW update");
    }
}

/// Parses a longitude and a latitude.
fn parse_point(longitude: &[u8], latitude: &[u8]) -> Result<GeoPoint, Failure> {
    let read = |text| parse_score(text).ok_or(Failure::NOT_FLOAT);
    let longitude = read(longitude)?;
    let latitude = read(latitude)?;
    if longitude.abs() > LONGITUDE_MAX || latitude.abs() > LATITUDE_MAX {
        let text = format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
        return Err(Failure::Message(text));
    }
    Ok(GeoPoint { longitude, latitude })
}

/// Parses a distance unit and returns the number of metres per unit.
fn unit(text: &[u8]) -> Result<f64, Failure> {
    match text.to_ascii_lowercase().as_slice() {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(Failure::Text("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

fn reply_distance(distance: f64, out: &mut Encoder) {
    out.bulk(format!("{distance:.4}").as_bytes());
}

/// Replies with the longitude and latitude, to 17 decimal places.
fn reply_point(point: GeoPoint, out: &mut Encoder) {
    out.array(2);
    for degrees in [point.longitude, point.latitude] {
        let digits = format!("{degrees:.17}");
        let digits = digits.trim_end_matches('0').trim_end_matches('.');
        let digits = if digits == "-0" { "0" } else { digits };
        match out.protocol {
            Protocol::Resp2 => out.bulk(digits.as_bytes()),
            Protocol::Resp3 => out.raw(format!(",{digits}\r\n").as_bytes()),
        }
    }
}
