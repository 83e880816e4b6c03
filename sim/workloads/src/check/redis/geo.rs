//! Geospatial commands in the model. Positions are sorted-set members whose scores interleave the latitude and
//! longitude bits.
//!
//! Results computed from positions are compared with a small tolerance, because the model does its own arithmetic.

use super::model::{Call, Code, Db, ERR, Outcome};
use super::reply::Reply;
use super::zset::Zset;

/// Bits of precision per coordinate.
const BITS: u32 = 26;
/// The grid ends at this latitude, in degrees.
const LATITUDE_MAX: f64 = 85.051_128_78;
const EARTH_RADIUS_METRES: f64 = 6_372_797.560_856;

/// Longitude and latitude, in degrees.
type Point = (f64, f64);

fn score((longitude, latitude): Point) -> f64 {
    let cell = |value: f64, max: f64| ((value + max) / (2.0 * max) * f64::from(1 << BITS)) as u64;
    let longitude = cell(longitude, 180.0);
    let latitude = cell(latitude, LATITUDE_MAX);
    (0..BITS).map(|bit| (latitude >> bit & 1) << (2 * bit) | (longitude >> bit & 1) << (2 * bit + 1)).sum::<u64>()
        as f64
}

/// Returns the centre of the cell that a score encodes.
fn point(score: f64) -> Point {
    let bits = |first: u32| (0..BITS).map(|bit| (score as u64 >> (2 * bit + first) & 1) << bit).sum::<u64>() as f64;
    let middle = |cell: f64, max: f64| (cell + 0.5) / f64::from(1 << BITS) * 2.0 * max - max;
    (middle(bits(1), 180.0), middle(bits(0), LATITUDE_MAX))
}

fn distance_metres(a: Point, b: Point) -> f64 {
    let haversine = |a: f64, b: f64| ((b - a).to_radians() / 2.0).sin().powi(2);
    let longitude_term = a.1.to_radians().cos() * b.1.to_radians().cos() * haversine(a.0, b.0);
    2.0 * EARTH_RADIUS_METRES * (haversine(a.1, b.1) + longitude_term).sqrt().asin()
}

/// Returns the server's reply if it is within tolerance of `value`, and otherwise `value`.
fn approximate_reply(value: f64, given: &Reply) -> Reply {
    let text = given.bytes().and_then(|bytes| std::str::from_utf8(bytes).ok());
    let is_near = text.and_then(|text| text.parse().ok()).is_some_and(|near: f64| (near - value).abs() < 0.001);
    if is_near { given.clone() } else { Reply::Bulk(value.to_string().into_bytes()) }
}

fn number(text: &[u8]) -> Result<f64, Code> {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(ERR)
}

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    let handler: fn(&mut Zset, Call<'_>) -> Outcome = match name {
        "geoadd" => |points, call| {
            let before = points.len();
            for one in call.args[2..].chunks(3) {
                points.insert(one[2].clone(), score((number(&one[0])?, number(&one[1])?)));
            }
            Ok(Reply::count(points.len() - before))
        },
        "geopos" => |points, call| {
            let to_reply = |(number, name): (usize, &Vec<u8>)| {
                let Some(score) = points.get(name) else { return Reply::Null };
                let given = call.given.elements().get(number).map_or(&[][..], Reply::elements);
                let (longitude, latitude) = point(*score);
                let one = |at: usize, value| approximate_reply(value, given.get(at).unwrap_or(&Reply::Null));
                Reply::Array(vec![one(0, longitude), one(1, latitude)])
            };
            Ok(Reply::Array(call.args[2..].iter().enumerate().map(to_reply).collect()))
        },
        "geodist" => |points, call| {
            let position = |at: usize| points.get(&call.args[at]).map(|score| point(*score));
            Ok(position(2)
                .zip(position(3))
                .map_or(Reply::Null, |(a, b)| approximate_reply(distance_metres(a, b), call.given)))
        },
        // `GEOSEARCH key FROMLONLAT longitude latitude BYRADIUS radius KM`.
        "geosearch" => |points, call| {
            let from = (number(&call.args[3])?, number(&call.args[4])?);
            let radius = number(&call.args[6])? * 1000.0;
            let near = points.iter().filter(|(_, score)| distance_metres(from, point(**score)) <= radius);
            Ok(Reply::bulks(near.map(|(name, _)| name)).in_any_order())
        },
        _ => return None,
    };
    Some(db.collection(&call.args[1], |points: &mut Zset| handler(points, call)))
}
