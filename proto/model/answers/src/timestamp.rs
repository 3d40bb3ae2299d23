//! `google.protobuf.Timestamp`, whose JSON is a time of RFC 3339 with milliseconds.

use std::fmt;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcDateTime};

/// Protobuf's times end with the year 9999, but a producer may sign a later one.
const MS_MAX: u64 = 253_402_300_799_999;

/// A time of RFC 3339, such as `2026-11-21T11:54:22.629Z`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct Timestamp {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

/// Returns the field for a time in ms since 1970. The rows write 0 for a missing time.
#[must_use]
pub fn at(ms: u64) -> Option<Timestamp> {
    let ms = ms.min(MS_MAX);
    (ms > 0).then_some(Timestamp {
        seconds: (ms / 1000) as i64,
        nanos: (ms % 1000) as i32 * 1_000_000,
    })
}

/// Returns the ms since 1970 in a field. A missing or earlier time is 0.
#[must_use]
pub fn ms(time: Option<Timestamp>) -> u64 {
    let Timestamp { seconds, nanos } = time.unwrap_or_default();
    seconds
        .saturating_mul(1000)
        .saturating_add(i64::from(nanos) / 1_000_000)
        .max(0)
        .unsigned_abs()
}

/// Formats a Unix time in milliseconds as UTC, such as `2026-11-21T11:54:22.629Z`. Times end with
/// the year 9999.
#[must_use]
pub fn utc_from_ms(ms: u64) -> String {
    let time = UtcDateTime::from_unix_timestamp_nanos(i128::from(ms) * 1_000_000)
        .unwrap_or(UtcDateTime::MAX);
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second, milli) = time.as_hms_milli();
    format!(
        "{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z",
        u8::from(month)
    )
}

impl fmt::Display for Timestamp {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&utc_from_ms(ms(Some(*self))))
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let time = OffsetDateTime::parse(&String::deserialize(input)?, &Rfc3339)
            .map_err(D::Error::custom)?;
        Ok(Self {
            seconds: time.unix_timestamp(),
            nanos: time.nanosecond() as i32,
        })
    }
}

#[cfg(feature = "schema")]
impl utoipa::PartialSchema for Timestamp {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        let text = utoipa::openapi::ObjectBuilder::new().schema_type(utoipa::openapi::Type::String);
        text.format(Some(utoipa::openapi::SchemaFormat::Custom(
            "date-time".into(),
        )))
        .into()
    }
}

#[cfg(feature = "schema")]
impl utoipa::ToSchema for Timestamp {}
