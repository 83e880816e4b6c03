//! Geohash encoding. Each coordinate's range is halved repeatedly, and each bit records which half contains the point.
//! Interleaving the bits of both coordinates gives a **cell**, which after 26 steps is the score.
//!
//! ```text
//! latitude 010..., longitude 110...  ->  10 11 00 ...    longitude first
//! ```
//!
//! Points in a cell share the leading bits of their scores, so a cell is a score range. Latitudes are limited to the
//! Web Mercator range.
//!
//! Source: Redis' `geohash.c`, for the limits; Morton, "A computer oriented geodetic data base", 1966.

pub(super) const LONGITUDE_MAX: f64 = 180.0;
pub(super) const LATITUDE_MAX: f64 = 85.051_128_78;
/// The geohash precision of a score, in bits per coordinate.
pub(super) const STEPS_MAX: u32 = 26;

/// A point on the earth, in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct GeoPoint {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

/// A cell in a grid with `2^steps` columns and rows, numbered from the south-west.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cell {
    column: u32,
    row: u32,
    steps: u32,
}

/// Inserts a zero bit before each bit.
fn spread(bits: u32) -> u64 {
    (0..32).fold(0, |spread, bit| spread | u64::from(bits >> bit & 1) << (2 * bit))
}

/// Extracts the even-numbered bits. The inverse of `spread`.
fn gather(bits: u64) -> u32 {
    (0..32).fold(0, |gathered, bit| gathered | ((bits >> (2 * bit) & 1) as u32) << bit)
}

impl Cell {
    /// Returns the cell containing `point`, on a grid whose latitudes extend to `latitude_max`.
    fn containing(point: GeoPoint, steps: u32, latitude_max: f64) -> Cell {
        let index = |degrees: f64, max: f64| ((degrees + max) / (max + max) * f64::from(1u32 << steps)) as u32;
        Cell { column: index(point.longitude, LONGITUDE_MAX), row: index(point.latitude, latitude_max), steps }
    }

    /// Returns the cell containing `point`.
    pub(super) fn of(point: GeoPoint, steps: u32) -> Cell {
        Cell::containing(point, steps, LATITUDE_MAX)
    }

    fn bits(self) -> u64 {
        spread(self.row) | spread(self.column) << 1
    }

    /// Returns the cell `east` columns and `north` rows away, wrapping around at the map edges.
    pub(super) fn offset_by(self, east: i32, north: i32) -> Cell {
        let mask = (1u32 << self.steps) - 1;
        let moved = |index: u32, by: i32| if by == 0 { index } else { index.wrapping_add_signed(by) & mask };
        Cell { column: moved(self.column, east), row: moved(self.row, north), ..self }
    }

    /// Returns the half-open score range that the cell covers.
    pub(super) fn scores(self) -> (f64, f64) {
        let shift = 2 * (STEPS_MAX - self.steps);
        ((self.bits() << shift) as f64, ((self.bits() + 1) << shift) as f64)
    }

    /// Returns the south-west and north-east corners.
    pub(super) fn corners(self) -> (GeoPoint, GeoPoint) {
        let degrees = |index: u32, max: f64| -max + f64::from(index) / f64::from(1u32 << self.steps) * (max + max);
        let corner =
            |column, row| GeoPoint { longitude: degrees(column, LONGITUDE_MAX), latitude: degrees(row, LATITUDE_MAX) };
        (corner(self.column, self.row), corner(self.column.wrapping_add(1), self.row.wrapping_add(1)))
    }
}

/// Encodes a point as a sorted set score.
pub(super) fn score(point: GeoPoint) -> f64 {
    Cell::of(point, STEPS_MAX).bits() as f64
}

/// Decodes a score to its cell's centre. Accepts any score, even one that is not a valid geohash.
pub(super) fn point_of(score: f64) -> GeoPoint {
    let bits = if score < 0.0 { score as i64 as u64 } else { score as u64 };
    let (low, high) = Cell { column: gather(bits >> 1), row: gather(bits), steps: STEPS_MAX }.corners();
    let middle = |a: f64, b: f64, max: f64| ((a + b) / 2.0).clamp(-max, max);
    GeoPoint {
        longitude: middle(low.longitude, high.longitude, LONGITUDE_MAX),
        latitude: middle(low.latitude, high.latitude, LATITUDE_MAX),
    }
}

/// Formats a point as a standard 11-character geohash, whose latitudes extend to the poles. As in Redis, the last
/// character is always `0`.
pub(super) fn to_base32(point: GeoPoint) -> String {
    const BASE32_ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let bits = Cell::containing(point, STEPS_MAX, 90.0).bits();
    let letter = |number: u32| char::from(BASE32_ALPHABET[(bits >> (2 * STEPS_MAX - 5 * (number + 1)) & 31) as usize]);
    (0..10).map(letter).chain(['0']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PALERMO: GeoPoint = GeoPoint { longitude: 13.361389, latitude: 38.115556 };

    #[test]
    fn encodes_known_point() {
        assert_eq!(score(PALERMO), 3_479_099_956_230_698.0);
        assert_eq!(to_base32(point_of(score(PALERMO))), "sqc8b49rny0");
    }

    proptest! {
        #[test]
        fn cell_contains_point_and_score(longitude in -180.0..180.0, latitude in -85.0..85.0, steps in 1u32..=26) {
            let location = GeoPoint { longitude, latitude };
            let cell = Cell::of(location, steps);
            let (low, high) = cell.corners();
            prop_assert!(low.longitude <= longitude + 1e-9 && longitude <= high.longitude + 1e-9);
            prop_assert!(low.latitude <= latitude + 1e-9 && latitude <= high.latitude + 1e-9);
            let (first, end) = cell.scores();
            prop_assert!((first..end).contains(&score(location)));
            let decoded = point_of(score(location));
            prop_assert!((decoded.longitude - longitude).abs() < 1e-5 && (decoded.latitude - latitude).abs() < 1e-5);
            prop_assert_eq!(cell.offset_by(1, -1).offset_by(-1, 1), cell);
        }
    }
}
