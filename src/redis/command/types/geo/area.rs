//! Distances, search areas, and the cells that cover an area.
//!
//! The Earth is modeled as a sphere. A search picks a cell size at which the center cell and its eight neighbors cover
//! the area, and skips the neighbors that do not intersect it.
//!
//! Source: Redis' `geohash_helper.c`, for the constants, and for the order of cells in unsorted results.

use super::grid::{Cell, GeoPoint, STEPS_MAX};

const EARTH_RADIUS: f64 = 6_372_797.560_856;
/// Half the width of the Web Mercator map, in metres.
const MERCATOR_MAX: f64 = 20_037_726.37;

/// Returns the distance between two latitudes in metres.
fn latitude_distance(a: f64, b: f64) -> f64 {
    EARTH_RADIUS * (b.to_radians() - a.to_radians()).abs()
}

/// Returns the distance between two points in metres, by the haversine formula.
pub(super) fn distance(a: GeoPoint, b: GeoPoint) -> f64 {
    let sin_lon = ((b.longitude.to_radians() - a.longitude.to_radians()) / 2.0).sin();
    if sin_lon == 0.0 {
        return latitude_distance(a.latitude, b.latitude);
    }
    let (from, to) = (a.latitude.to_radians(), b.latitude.to_radians());
    let sin_lat = ((to - from) / 2.0).sin();
    2.0 * EARTH_RADIUS * (sin_lat * sin_lat + from.cos() * to.cos() * sin_lon * sin_lon).sqrt().asin()
}

/// The search area's shape. Lengths are in metres.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    /// A circle with the given radius.
    Circle(f64),
    /// A box with the given width and height.
    Box(f64, f64),
}

/// A search area.
#[derive(Clone, Copy, Debug)]
pub(super) struct Area {
    pub(super) middle: GeoPoint,
    pub(super) shape: Shape,
}

impl Area {
    /// Returns the distance from the centre to `point`, or `None` if the point is outside the area.
    pub(super) fn holds(&self, point: GeoPoint) -> Option<f64> {
        if let Shape::Box(width, height) = self.shape {
            let same_latitude = GeoPoint { latitude: point.latitude, ..self.middle };
            if latitude_distance(point.latitude, self.middle.latitude) > height / 2.0
                || distance(point, same_latitude) > width / 2.0
            {
                return None;
            }
        }

        let metres = distance(self.middle, point);
        match self.shape {
            Shape::Circle(radius) if metres > radius => None,
            _ => Some(metres),
        }
    }

    /// Returns the bounding box's south-west and north-east corners.
    fn bounds(&self) -> (GeoPoint, GeoPoint) {
        let (half_width, half_height) = match self.shape {
            Shape::Circle(radius) => (radius, radius),
            Shape::Box(width, height) => (width / 2.0, height / 2.0),
        };
        let GeoPoint { longitude, latitude } = self.middle;
        let north = (half_height / EARTH_RADIUS).to_degrees();

        // A degree of longitude is shortest at the edge nearer to a pole.
        let widest = if latitude < 0.0 { latitude - north } else { latitude + north };
        let east = (half_width / EARTH_RADIUS / widest.to_radians().cos()).to_degrees();
        (
            GeoPoint { longitude: longitude - east, latitude: latitude - north },
            GeoPoint { longitude: longitude + east, latitude: latitude + north },
        )
    }

    /// Estimates the geohash precision, in steps, with the smallest cells that are still larger than the area.
    fn steps(&self) -> u32 {
        let mut radius = match self.shape {
            Shape::Circle(radius) => radius,
            Shape::Box(width, height) => ((width / 2.0) * (width / 2.0) + (height / 2.0) * (height / 2.0)).sqrt(),
        };
        if radius == 0.0 {
            return STEPS_MAX;
        }

        let mut steps = -1;
        while radius < MERCATOR_MAX {
            radius *= 2.0;
            steps += 1;
        }

        // The map is stretched towards the poles.
        steps -= match self.middle.latitude.abs() {
            latitude if latitude > 80.0 => 2,
            latitude if latitude > 66.0 => 1,
            _ => 0,
        };
        steps.clamp(1, STEPS_MAX as i32) as u32
    }

    /// Returns the cells that cover the area, starting with the centre cell.
    pub(super) fn cells(&self) -> Vec<Cell> {
        let (low, high) = self.bounds();
        let mut steps = self.steps();
        let mut middle = Cell::of(self.middle, steps);
        let corners = |east, north| middle.offset_by(east, north).corners();
        let is_covered = corners(0, 1).1.latitude >= high.latitude
            && corners(0, -1).0.latitude <= low.latitude
            && corners(1, 0).1.longitude >= high.longitude
            && corners(-1, 0).0.longitude <= low.longitude;
        if steps > 1 && !is_covered {
            steps -= 1;
            middle = Cell::of(self.middle, steps);
        }

        let (south_west, north_east) = middle.corners();
        let intersects = |east: i32, north: i32| {
            steps < 2
                || !(north < 0 && south_west.latitude < low.latitude
                    || north > 0 && north_east.latitude > high.latitude
                    || east < 0 && south_west.longitude < low.longitude
                    || east > 0 && north_east.longitude > high.longitude)
        };

        let mut cells = Vec::with_capacity(9);
        for (east, north) in [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)] {
            let cell = middle.offset_by(east, north);
            // A 2x2 grid wraps around to the same neighbour on both sides, so skip duplicates.
            if intersects(east, north) && !cells.contains(&cell) {
                cells.push(cell);
            }
        }
        cells
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::types::geo::grid::score;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn cells_cover_the_area(longitude in -170.0..170.0, latitude in -60.0..60.0, size in 1.0..500_000.0, east in -1.0..1.0, north in -1.0..1.0, is_circle: bool) {
            let middle = GeoPoint { longitude, latitude };
            let shape = if is_circle { Shape::Circle(size) } else { Shape::Box(size, size * 2.0) };
            let area = Area { middle, shape };
            let location = GeoPoint { longitude: longitude + east * 5.0, latitude: latitude + north * 5.0 };
            let cells = area.cells();
            prop_assert!(cells.len() <= 9);
            if area.holds(location).is_some() {
                let score = score(location);
                prop_assert!(cells.iter().any(|cell| (cell.scores().0..cell.scores().1).contains(&score)));
            }
        }
    }

    #[test]
    fn distances_match_redis() {
        let palermo = GeoPoint { longitude: 13.361389, latitude: 38.115556 };
        let catania = GeoPoint { longitude: 15.087269, latitude: 37.502669 };
        assert!((distance(palermo, catania) - 166_274.15).abs() < 1.0);
        assert_eq!(distance(palermo, palermo), 0.0);
    }
}
