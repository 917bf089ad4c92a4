//! Sizes and durations in arguments.

pub(crate) use common::text::parse_bytes as size;
use common::text::split_unit as split;

/// The seconds of a duration such as `90s`, `15min`, `1h` or `1d`. `None` if it is not one.
pub(crate) fn seconds(text: &str) -> Option<u64> {
    let (number, unit) = split(text)?;
    let unit = match unit {
        "s" => 1,
        "min" => 60,
        "h" => 3600,
        "d" => 24 * 3600,
        _ => return None,
    };
    number.checked_mul(unit).filter(|seconds| *seconds > 0)
}

/// Parses a duration into seconds, with an error message for clap.
pub(crate) fn parse_time(text: &str) -> Result<u64, String> {
    seconds(text).ok_or_else(|| "write a time like 30min, 1h or 1d".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_durations_have_units() {
        assert_eq!(size("64KiB"), Some(64 << 10));
        assert_eq!(size("2T"), Some(2 << 40));
        assert_eq!(size("1048576"), Some(1 << 20));
        assert_eq!(seconds("90s"), Some(90));
        assert_eq!(seconds("1h"), Some(3600));
        for wrong in ["", "M", "-4M", "4 MiB", "4X", "99999999999T"] {
            assert_eq!(size(wrong), None, "{wrong}");
        }
        for wrong in ["", "5", "0s", "h", "5m"] {
            assert_eq!(seconds(wrong), None, "{wrong}");
        }
    }
}
