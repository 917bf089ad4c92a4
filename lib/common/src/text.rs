//! Sizes, durations and progress as people read them, for commands and pages.

use types::job::JobProgress;

/// Formats bytes in the largest binary unit that leaves at least one digit before the point.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut unit = 0;
    let mut scale = 1_u64;
    while unit + 1 < UNITS.len() && count / scale >= 1024 {
        scale *= 1024;
        unit += 1;
    }
    if unit == 0 {
        return format!("{count} B");
    }
    let tenths = u128::from(count) * 10 / u128::from(scale);
    format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit])
}

/// Formats a duration. From one minute on, in whole minutes.
pub fn duration(seconds: u64) -> String {
    match (seconds / 3600, seconds / 60 % 60) {
        (0, 0) => format!("{seconds} s"),
        (0, minutes) => format!("{minutes} min"),
        (hours, minutes) => format!("{hours} h {minutes} min"),
    }
}

/// Says how much a trash keeps, and for how long.
pub fn trash(fileset: &types::fileset::FilesetInfo) -> String {
    match (fileset.trash_seconds, bytes(fileset.trash_bytes)) {
        (0, _) => "off".to_owned(),
        (seconds, bytes) if seconds % 86_400 == 0 => format!("{bytes}, for {} d", seconds / 86_400),
        (seconds, bytes) => format!("{bytes}, for {}", duration(seconds)),
    }
}

/// Formats a time in nanoseconds since 1970, like `2026-12-24 18:00:00 UTC`.
pub fn date(ns: u64) -> String {
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_nanos(ns);
    let text = humantime::format_rfc3339_seconds(time).to_string();
    text.replace('T', " ").replace('Z', " UTC")
}

/// The name of this machine.
pub fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Names the first five, and counts the rest.
pub fn some_of(names: impl ExactSizeIterator<Item = String>) -> String {
    const NAMED_MAX: usize = 5;
    let more = names.len().saturating_sub(NAMED_MAX);
    let named = names.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match more {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// The progress of a job in one line.
pub fn job_progress(progress: &JobProgress) -> String {
    let (job, (done, all)) = (progress.job, progress.bytes());
    let count = job.moved.saturating_add(progress.left);
    let moved = format!(
        "{} of {count} moved, {} of {}",
        job.moved,
        bytes(done),
        bytes(all)
    );
    match (&progress.waits, progress.bytes_per_second) {
        (Some(wait), _) => format!("{moved}; waits: {}", wait.reason),
        (None, 0) => moved,
        (None, rate) => format!(
            "{moved}, {}/s, {} left",
            bytes(rate),
            duration(progress.left_bytes / rate)
        ),
    }
}

/// Where a fileset is sent, and from when that copy is.
pub fn transfer(transfer: &types::fileset::Transfer) -> String {
    let state = if transfer.base.is_some() {
        "complete as of"
    } else {
        "not complete since"
    };
    format!("to {}: {state} {}", transfer.name, date(transfer.since_ns))
}

/// The bytes of a size such as `4MiB`, `2T` or `4096`. `None` if it is not one.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = split_unit(text)?;
    let shift = match unit {
        "" => 0,
        "K" | "KiB" => 10,
        "M" | "MiB" => 20,
        "G" | "GiB" => 30,
        "T" | "TiB" => 40,
        _ => return None,
    };
    number.checked_mul(1 << shift)
}

/// The number at the start of a text, and the letters after it.
pub fn split_unit(text: &str) -> Option<(u64, &str)> {
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    Some((digits.parse().ok()?, &text[digits.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_printed_in_a_suitable_unit() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(5 << 30), "5.0 GiB");
        assert_eq!(bytes(u64::MAX), "16383.9 PiB");
    }
}
