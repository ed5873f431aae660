//! Checks alarms that an operator raised. A raised alarm must block the requests that it applies to, and no request may
//! be blocked without an alarm.

use std::time::Duration;

use metastore_core::api::error::RequestError;
use metastore_proto::etcdserverpb::AlarmType;

use super::Failure;
use crate::history::{Ending, Record};

/// The lifetime of one alarm. No two periods have the same member and kind.
#[derive(Debug, Clone, Copy)]
pub struct AlarmPeriod {
    /// The member that the alarm refers to.
    pub member: u64,
    /// NOSPACE or CORRUPT.
    pub kind: AlarmType,
    /// When the alarm was requested.
    pub requested: Duration,
    /// The interval in which the alarm was certainly raised: from its acknowledgement to the first request to disarm
    /// it. `None` if the alarm was never acknowledged.
    pub certain: Option<(Duration, Duration)>,
    /// When the alarm was certainly disarmed. `None` if a request to raise it may still take effect.
    pub over: Option<Duration>,
}

/// Checks the client history against the alarms. `no_space` lists the times at which a member rejected a request
/// because of a NOSPACE alarm.
///
/// # Errors
/// Fails if a write succeeded during a CORRUPT alarm, or was rejected because of an alarm that nobody had raised.
pub fn check(
    history: &[Record],
    alarms: &[AlarmPeriod],
    no_space: &[Duration],
) -> Result<(), Failure> {
    let of_kind = |kind| alarms.iter().filter(move |it| it.kind == kind);
    // A member that lags may reject a request long after the alarm is over.
    if let Some(at) = no_space
        .iter()
        .find(|at| of_kind(AlarmType::Nospace).all(|it| it.requested > **at))
    {
        return Err(Failure::new(
            "alarms",
            format!("a write is rejected at {at:?}, before any NOSPACE alarm"),
        ));
    }
    for record in history {
        let Some((ended, ending)) = &record.ended else {
            continue;
        };
        let (begun, ended) = (record.begun.time, ended.time);
        let mut corrupt = of_kind(AlarmType::Corrupt);
        let why = match ending {
            Ending::Wrote(_) => {
                let covers = |it: &&AlarmPeriod| {
                    it.certain
                        .is_some_and(|(from, to)| from < begun && ended < to)
                };
                corrupt
                    .find(covers)
                    .map(|it| format!("the CORRUPT alarm of m{} is raised", it.member))
            }
            Ending::Refused(RequestError::Corrupt) => {
                let overlaps = |it: &AlarmPeriod| {
                    it.requested <= ended && it.over.is_none_or(|over| begun <= over)
                };
                let is_explained = record.op.request().is_some() && corrupt.any(overlaps);
                (!is_explained).then(|| "no CORRUPT alarm stops it".to_owned())
            }
            _ => None,
        };
        if let Some(why) = why {
            return Err(Failure::new("alarms", format!("{record}\n  {why}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use metastore_core::api::response::CommandResponse;
    use metastore_proto::etcdserverpb::PutResponse;

    use super::*;
    use crate::history::Moment;

    fn alarm(kind: AlarmType) -> AlarmPeriod {
        let at = Duration::from_secs;
        AlarmPeriod {
            member: 1,
            kind,
            requested: at(10),
            certain: Some((at(12), at(18))),
            over: Some(at(20)),
        }
    }

    /// Whether a put may end so within this second.
    fn is_allowed(second: u64, ending: Ending) -> bool {
        let moment = |ordinal| Moment {
            ordinal,
            time: Duration::from_secs(ordinal),
        };
        let record = Record {
            client: 1,
            op: crate::model::Op::put(b"k".to_vec(), Vec::new()),
            begun: moment(second),
            ended: Some((moment(second + 1), ending)),
        };
        check(&[record], &[alarm(AlarmType::Corrupt)], &[]).is_ok()
    }

    #[test]
    fn a_write_during_a_corrupt_alarm_and_a_rejection_without_one_are_noticed() {
        let seconds = [5, 11, 14, 19, 21];
        let wrote = Ending::Wrote(CommandResponse::Put(PutResponse::default()));
        assert_eq!(
            seconds.map(|it| is_allowed(it, wrote.clone())),
            [true, true, false, true, true]
        );
        let refused = Ending::Refused(RequestError::Corrupt);
        assert_eq!(
            seconds.map(|it| is_allowed(it, refused.clone())),
            [false, true, true, true, false]
        );
    }

    #[test]
    fn a_lack_of_space_before_any_alarm_is_noticed() {
        let is_allowed = |kind, at| check(&[], &[alarm(kind)], &[Duration::from_secs(at)]).is_ok();
        assert!(is_allowed(AlarmType::Nospace, 30));
        assert!(!is_allowed(AlarmType::Nospace, 9));
        assert!(!is_allowed(AlarmType::Corrupt, 15));
    }
}
