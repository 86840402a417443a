//! Cron expressions with a time zone.
//!
//! The rules of a zone come from the host's time zone database, or from a bundled copy if the host has none. Two hosts can
//! therefore disagree, so a state machine must not evaluate a schedule.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;

/// Why a schedule is invalid.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The host knows no such zone.
    #[error("expected a name such as Europe/Berlin, got {0:?}")]
    Zone(String),
    /// The expression is malformed.
    #[error("expected a cron expression such as \"30 2 * * *\": {0}")]
    Expression(String),
    /// The expression is well-formed, but names a date such as February 31.
    #[error("matches no date")]
    NoDate,
}

/// A time zone.
pub struct Zone(TimeZone);

impl Zone {
    /// Looks up a name such as `Europe/Berlin`.
    ///
    /// # Errors
    ///
    /// [`Error::Zone`].
    pub fn find(name: &str) -> Result<Zone, Error> {
        let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
        zone.map(Zone).ok_or_else(|| Error::Zone(name.to_owned()))
    }
}

/// A parsed schedule. A fixed time of day occurs once when the clocks change: a skipped one right after the gap.
pub struct Schedule {
    cron: Cron,
    zone: Zone,
}

impl Schedule {
    /// Parses an expression with five fields, or a name such as `@daily`.
    ///
    /// # Errors
    ///
    /// [`Error::Expression`] or [`Error::NoDate`].
    pub fn parse(expression: &str, zone: Zone) -> Result<Schedule, Error> {
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .fixed_time_rule(FixedTimeRule::NoWildcard)
            .build();
        let cron = parser
            .parse(expression)
            .map_err(|error| Error::Expression(error.to_string()))?;
        let schedule = Schedule { cron, zone };
        schedule.next_after(0).ok_or(Error::NoDate)?;
        Ok(schedule)
    }

    /// The first time after `wall_ms`. Both are in milliseconds since the Unix epoch.
    pub fn next_after(&self, wall_ms: u64) -> Option<u64> {
        let after = Timestamp::from_second((wall_ms / 1000) as i64).ok()?;
        let after = after.to_zoned_datetime(self.zone.0.clone());
        let next = self.cron.find_next_occurrence(&after, false).ok()?;
        next.timestamp().as_millisecond().try_into().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next_two_in_berlin(expression: &str, after: &str) -> [String; 2] {
        let schedule = Schedule::parse(expression, Zone::find("Europe/Berlin").unwrap()).unwrap();
        let mut wall_ms = after.parse::<Timestamp>().unwrap().as_millisecond() as u64;
        [(); 2].map(|()| {
            wall_ms = schedule.next_after(wall_ms + 500).unwrap();
            Timestamp::from_millisecond(wall_ms as i64).unwrap().to_string()
        })
    }

    #[test]
    fn nightly_run_happens_once_when_the_clocks_change() {
        assert_eq!(
            next_two_in_berlin("30 2 * * *", "2027-03-27T12:00:00Z"),
            ["2027-03-28T01:00:00Z", "2027-03-29T00:30:00Z"]
        );
        assert_eq!(
            next_two_in_berlin("30 2 * * *", "2027-10-30T12:00:00Z"),
            ["2027-10-31T00:30:00Z", "2027-11-01T01:30:00Z"]
        );
    }

    #[test]
    fn each_time_in_a_list_happens_once_when_the_clocks_change() {
        assert_eq!(
            next_two_in_berlin("30 2,14 * * *", "2027-03-27T20:00:00Z"),
            ["2027-03-28T01:00:00Z", "2027-03-28T12:30:00Z"]
        );
        assert_eq!(
            next_two_in_berlin("30 2,14 * * *", "2027-10-30T20:00:00Z"),
            ["2027-10-31T00:30:00Z", "2027-10-31T13:30:00Z"]
        );
    }
}
