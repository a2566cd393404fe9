//! Reads times as people write them. They are UTC unless they say otherwise.

use etcd_backup_core::backup::check_not_future;
use etcd_backup_core::format::duration;
use jiff::civil::{DateTime, Time};
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Span, SpanRelativeTo, Timestamp};

const UTC: Offset = Offset::UTC;
/// Local time is up to 14 hours ahead of UTC. Read as UTC, it is in the future, so it would mean the day before.
const WITHOUT_DATE_AGE_MAX: SignedDuration = SignedDuration::from_hours(10);
const EXPECTED: &str = "expected a time like 2026-11-22T14:02:11Z, '2026-11-22 14:02', 14:02:11 or '90m ago'";

/// Reads the value of an option.
pub fn parse(text: &str) -> Result<Timestamp, String> {
    let now = Timestamp::now();
    parse_at(text, now, TimeZone::system().to_offset(now))
}

/// Reads the value of an option that chooses a state, which can't be in the future.
pub fn parse_past(text: &str) -> Result<Timestamp, String> {
    check_not_future(parse(text)?, Timestamp::now())
}

/// `local` is the offset of this computer's time zone.
fn parse_at(text: &str, now: Timestamp, local: Offset) -> Result<Timestamp, String> {
    let text = text.trim().trim_end_matches("UTC").trim_end();
    if !text.contains(':') || text.contains(['+', '-', '[']) {
        return with_date_or_ago(text, now).ok_or(EXPECTED.to_owned());
    }
    let time = text.parse().map_err(|_| EXPECTED)?;
    let in_utc = latest(time, UTC, now).ok_or(EXPECTED)?;
    let age = now.duration_since(in_utc);
    if age <= WITHOUT_DATE_AGE_MAX {
        return Ok(in_utc);
    }
    // Servers and CloudShell are set to UTC. There, the example has an offset at which the typed time has just passed.
    let offset = if local == UTC { Offset::constant(24 - age.as_hours() as i8) } else { local };
    let in_zone = latest(time, offset, now).ok_or(EXPECTED)?.display_with_offset(offset);
    Err(format!(
        "times are in UTC, so this was {} ago. Write {in_utc} if you mean that. For a local time, write it with your \
         offset, like {in_zone}",
        duration(age)
    ))
}

/// The last moment at which a clock with this offset has shown a time.
fn latest(time: Time, offset: Offset, now: Timestamp) -> Option<Timestamp> {
    let today = offset.to_timestamp(offset.to_datetime(now).date().to_datetime(time)).ok()?;
    let hours_back = if today > now { 24 } else { 0 };
    Some(today - SignedDuration::from_hours(hours_back))
}

fn with_date_or_ago(text: &str, now: Timestamp) -> Option<Timestamp> {
    if let Ok(time) = text.parse() {
        return Some(time);
    }
    // A date is needed, because the parser would also take 20261122.
    if let Ok(time) = text.parse::<DateTime>()
        && text.contains('-')
        && !text.contains('[')
    {
        return UTC.to_timestamp(time).ok();
    }
    let span: Span = text.parse().ok().filter(|_| !text.contains(':'))?;
    let ago = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Timestamp::from_second(now.checked_sub(ago.abs()).ok()?.as_second()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_write_them() {
        let now = "2026-11-22T07:30:00Z".parse().unwrap();
        for (text, expected) in [
            ("2026-11-21T14:02:11Z", Some("2026-11-21T14:02:11Z")),
            ("2026-11-21 14:02+01:00", Some("2026-11-21T13:02:00Z")),
            ("2026-11-21 14:02", Some("2026-11-21T14:02:00Z")),
            ("2026-11-21 14:02:11 UTC", Some("2026-11-21T14:02:11Z")),
            ("07:29:59", Some("2026-11-22T07:29:59Z")),
            ("21:30", Some("2026-11-21T21:30:00Z")),
            ("21:29:59", None),
            ("90m ago", Some("2026-11-22T06:00:00Z")),
            ("90m", Some("2026-11-22T06:00:00Z")),
            ("2d", Some("2026-11-20T07:30:00Z")),
            // The offset would be ignored.
            ("14:02+01:00", None),
            ("90", None),
            ("yesterday", None),
        ] {
            let read = parse_at(text, now, UTC).ok().map(|time| time.to_string());
            assert_eq!(read.as_deref(), expected, "{text}");
        }
    }
}
