//! Number formatting for the status page.

/// Formats a count with thousands separators.
pub(super) fn count(number: f64) -> String {
    match number.round() as u64 {
        number @ 0..1000 => number.to_string(),
        number => format!("{},{:03}", count((number / 1000) as f64), number % 1000),
    }
}

/// Formats a number with about three digits in the largest unit that fits. Consecutive units differ by `step`.
fn scaled(number: f64, step: f64, units: &[&str]) -> String {
    let at = (1..units.len()).take_while(|at| number >= step.powi(*at as i32)).count();
    let number = number / step.powi(at as i32);
    let places = if at == 0 { 0 } else { usize::from(number < 100.0) + usize::from(number < 10.0) };
    format!("{number:.places$} {}", units[at])
}

pub(super) fn size(bytes: f64) -> String {
    scaled(bytes, 1024.0, &["B", "KiB", "MiB", "GiB", "TiB"])
}

pub(super) fn latency(micros: f64) -> String {
    scaled(micros, 1000.0, &["µs", "ms", "s"])
}

pub(super) fn time(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_separators_and_units() {
        assert_eq!([0.0, 999.0, 1_002_030.0].map(count), ["0", "999", "1,002,030"]);
        assert_eq!([1023.0, 6_680_000.0, 2e15].map(size), ["1023 B", "6.37 MiB", "1819 TiB"]);
        assert_eq!([7.0, 12_340.0].map(latency), ["7 µs", "12.3 ms"]);
    }
}
