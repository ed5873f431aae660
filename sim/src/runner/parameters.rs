//! The parameters of a world, by name. The command line can set them, and a scenario pins them.

use std::time::Duration;

use crate::runner::world::World;

/// One parameter.
pub(crate) struct Parameter {
    /// The name of the field in `World`.
    pub(crate) name: &'static str,
    /// The minimum value, for parameters where a lower value makes the world simpler.
    pub(crate) min: Option<u64>,
    pub(crate) get: fn(&World) -> u64,
    pub(crate) set: fn(&mut World, u64),
    /// Formats a value as Rust source.
    pub(crate) source: fn(u64) -> String,
}

macro_rules! number {
    ($field:ident, $min:expr) => {
        Parameter {
            name: stringify!($field),
            min: $min,
            get: |world| u64::try_from(world.$field).unwrap_or(u64::MAX),
            set: |world, value| world.$field = value.try_into().unwrap_or_default(),
            source: grouped,
        }
    };
}

/// All parameters. Those whose reduction simplifies a run most come first.
pub(crate) const ALL: [Parameter; 61] = [
    Parameter {
        name: "fault_phase",
        min: Some(500),
        get: |world| u64::try_from(world.fault_phase.as_millis()).unwrap_or(u64::MAX),
        set: |world, value| world.fault_phase = Duration::from_millis(value),
        source: |value| format!("Duration::from_millis({})", grouped(value)),
    },
    number!(membership_clients, Some(0)),
    number!(auto_promote_learners, Some(0)),
    number!(watch_clients, Some(0)),
    number!(lock_clients, Some(0)),
    number!(sticky_read_clients, Some(0)),
    number!(general_clients, Some(0)),
    number!(retention_ms, Some(0)),
    number!(watch_resume_clients, Some(0)),
    number!(lease_clients, Some(0)),
    number!(transfer_clients, Some(0)),
    number!(key_clients, Some(0)),
    number!(crash_permille, Some(0)),
    number!(start_crash_permille, Some(0)),
    number!(crash_hint_permille, Some(0)),
    number!(false_hint_ms, Some(0)),
    number!(avoider_permille, Some(0)),
    number!(loss_permille, Some(0)),
    Parameter {
        name: "silent_loss",
        min: Some(0),
        get: |world| u64::from(world.silent_loss),
        set: |world, value| world.silent_loss = value > 0,
        source: |value| (value > 0).to_string(),
    },
    number!(duplicate_permille, Some(0)),
    number!(connections, Some(0)),
    number!(disk_restarts, Some(0)),
    number!(stall_permille, Some(0)),
    number!(mixed_txn_permille, Some(0)),
    number!(read_txn_permille, Some(0)),
    number!(targeted_fault_permille, Some(0)),
    number!(hung_disk_ms, Some(0)),
    number!(coincidence_permille, Some(0)),
    number!(backup_clients, Some(0)),
    number!(other_quota_permille, Some(0)),
    number!(older_release_permille, Some(0)),
    number!(measures_costs, Some(0)),
    number!(drills, Some(0)),
    number!(corrupt_members, Some(0)),
    number!(wiped_members, Some(0)),
    number!(machine_faults, Some(0)),
    number!(sick_members, Some(0)),
    number!(managed_changes, Some(0)),
    number!(careless_mistakes, None),
    number!(clock_rate_ppm_max, Some(0)),
    Parameter {
        name: "quota_bytes",
        min: Some(0),
        get: |world| world.quota_bytes.unwrap_or(0),
        set: |world, value| world.quota_bytes = Some(value).filter(|value| *value > 0),
        source: |value| match value {
            0 => "None".to_owned(),
            value => format!("Some({})", grouped(value)),
        },
    },
    number!(members, Some(1)),
    number!(keys, Some(1)),
    number!(sync_ms_max, Some(1)),
    number!(message_ms_max, Some(1)),
    number!(down_ms_max, Some(1)),
    number!(pause_ms_max, None),
    number!(segment_bytes, None),
    number!(checkpoint_wal_bytes, None),
    number!(snapshot_entries, None),
    number!(catch_up_entries, None),
    number!(lease_storm_size, Some(0)),
    number!(values_seed, Some(0)),
    number!(network_seed, Some(0)),
    number!(size_seed, Some(0)),
    number!(constants_seed, Some(0)),
    number!(election_ms, None),
    number!(slow_permille, Some(0)),
    number!(compaction_back_max, None),
    number!(fragment_bytes, None),
    number!(skips_reference, None),
];

/// The parameter of this name.
pub(crate) fn named(name: &str) -> Option<&'static Parameter> {
    ALL.iter().find(|parameter| parameter.name == name)
}

/// The world with these parameters set.
pub(crate) fn with_parameters(mut world: World, asked: &[(&'static str, u64)]) -> World {
    for (name, value) in asked {
        let parameter = named(name).expect("only known parameters can be set");
        (parameter.set)(&mut world, *value);
    }
    world
}

/// Parses `NAME=N`.
///
/// # Errors
/// Returns a message that lists the valid names or values.
pub(crate) fn parse(word: &str) -> Result<(&'static str, u64), String> {
    let (name, value) = word.split_once('=').unwrap_or((word, ""));
    let Some(Parameter { name, min, .. }) = named(name) else {
        let names = ALL.each_ref().map(|it| it.name);
        return Err(format!("the parameters are {}", names.join(", ")));
    };
    let min = min.unwrap_or(1);
    match (value.parse(), name.ends_with("_permille")) {
        (Ok(1001..), true) => Err(format!("{name} is at most 1000")),
        (Ok(value), _) if value >= min => Ok((name, value)),
        _ => Err(format!("{name} takes a number, at least {min}")),
    }
}

/// Formats a number with separators between its thousands, as clippy requires for long literals.
pub(crate) fn grouped(value: u64) -> String {
    let digits = value.to_string();
    if digits.len() < 5 {
        return digits;
    }
    let mut text = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push('_');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::world::Options;

    #[test]
    fn every_parameter_is_found_by_its_name_and_can_be_set() {
        let mut world = World::draw(3, &Options::default());
        for parameter in &ALL {
            assert!(named(parameter.name).is_some());
            let value = parameter.min.unwrap_or(0) + 1;
            (parameter.set)(&mut world, value);
            assert_eq!((parameter.get)(&world), value, "{}", parameter.name);
        }
        assert_eq!(parse("crash_permille=0"), Ok(("crash_permille", 0)));
        assert_eq!(parse("members=5"), Ok(("members", 5)));
        for (wrong, advice) in [
            ("", "key_clients"),
            ("key-clients=1", "key_clients"),
            ("crash_permille", "at least 0"),
            ("crash_permille=1001", "at most 1000"),
            ("members=0", "at least 1"),
            ("keys=x", "a number"),
        ] {
            assert!(parse(wrong).is_err_and(|it| it.contains(advice)), "{wrong}");
        }
    }

    #[test]
    fn long_numbers_are_written_in_groups() {
        assert_eq!(grouped(9999), "9999");
        assert_eq!(grouped(65_536), "65_536");
        assert_eq!(grouped(1_000_000), "1_000_000");
    }
}
