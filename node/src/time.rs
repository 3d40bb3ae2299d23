//! Reads the wall clock, and formats timestamps and durations for commands and logs.

use std::time::{SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Returns the Unix time in milliseconds.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a duration such as `90s` or `7d` into milliseconds.
pub(crate) fn duration_ms(text: &str) -> Result<u64, &'static str> {
    for (unit, unit_ms) in [('s', 1000), ('m', 60_000), ('h', 3_600_000), ('d', 86_400_000)] {
        if let Some(Ok(count @ 1..)) = text.strip_suffix(unit).map(str::parse::<u64>) {
            return Ok(count.saturating_mul(unit_ms));
        }
    }
    Err("write a positive whole number with a unit, such as 90s, 30m, 12h or 7d")
}

/// Parses a time of RFC 3339, such as `2026-11-21T11:54:22Z`, into Unix time in milliseconds.
pub(crate) fn ms_from_rfc3339(text: &str) -> Option<u64> {
    u64::try_from(OffsetDateTime::parse(text, &Rfc3339).ok()?.unix_timestamp_nanos() / 1_000_000).ok()
}

/// Parses a time of RFC 3339, or an age such as `2h`, into Unix time in milliseconds.
pub(crate) fn parse_time(text: &str) -> Result<u64, &'static str> {
    match duration_ms(text) {
        Ok(age_ms) => Ok(now_ms().saturating_sub(age_ms)),
        Err(_) => {
            ms_from_rfc3339(text).ok_or("write a time such as 2026-11-21T12:00:00Z, or an age such as 2h")
        }
    }
}

/// Formats a duration in a readable unit, such as `3 min`.
pub(crate) fn format_duration(ms: u64) -> String {
    match ms {
        0..1000 => format!("{ms} ms"),
        1000..120_000 => format!("{} s", ms / 1000),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        7_200_000..172_800_000 => format!("{} h", ms / 3_600_000),
        _ => format!("{} days", ms / 86_400_000),
    }
}

/// Formats a Unix time in milliseconds as UTC, such as `2026-11-21T11:54:22.629Z`.
pub(crate) fn utc_from_ms(ms: u64) -> String {
    const DAY_MS: u64 = 86_400_000;
    let days = ms / DAY_MS;
    let in_day = ms % DAY_MS;
    let (year, month, day) = civil_from_days(days);
    let hour = in_day / 3_600_000;
    let minute = in_day / 60_000 % 60;
    let second = in_day / 1000 % 60;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z", ms % 1000)
}

/// Converts days since 1970-01-01 to year, month and day. The algorithm counts eras of 400 years that begin
/// in March, so that leap days come last.
fn civil_from_days(days: u64) -> (u64, u64, u64) {
    let from_era = days + 719_468;
    let era = from_era / 146_097;
    let day_of_era = from_era % 146_097;
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let shifted = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * shifted + 2) / 5 + 1;
    let month = if shifted < 10 { shifted + 3 } else { shifted - 9 };
    (year_of_era + era * 400 + u64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_a_readable_unit() {
        for (ms, text) in [(7, "7 ms"), (61_000, "61 s"), (180_000, "3 min"), (90_000_000, "25 h")] {
            assert_eq!(format_duration(ms), text);
        }
    }

    #[test]
    fn timestamps_format_as_utc_across_leap_days() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_795_262_062_629, "2026-11-21T11:54:22.629Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(utc_from_ms(ms), text);
            assert_eq!(parse_time(text), Ok(ms));
        }
    }
}
