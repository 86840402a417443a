//! Alarms that clients raise through etcd's API. Those that nodes derive from their own state are not stored.

/// An alarm, which stays raised until a client disarms it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Alarm {
    /// Id of the namespace whose writes the alarm restricts.
    #[prost(uint32, tag = "1")]
    pub namespace: u32,
    /// The member that the client named. As in etcd, it only labels the alarm and need not exist.
    #[prost(uint64, tag = "2")]
    pub member: u64,
    #[prost(enumeration = "AlarmKind", tag = "3")]
    pub kind: i32,
}

/// The kinds of alarm, with the values of etcd's `AlarmType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum AlarmKind {
    /// Never stored.
    None = 0,
    /// Rejects writes that add data.
    NoSpace = 1,
    /// Rejects all writes except lease renewals.
    Corrupt = 2,
}

impl AlarmKind {
    /// The kind's name in etcd.
    pub fn name(self) -> &'static str {
        match self {
            AlarmKind::None => "NONE",
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        }
    }
}

/// See [`super::Change::SetAlarm`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetAlarm {
    #[prost(message, optional, tag = "1")]
    pub alarm: Option<Alarm>,
    /// Raises the alarm if true, and disarms it otherwise.
    #[prost(bool, tag = "2")]
    pub raised: bool,
}
