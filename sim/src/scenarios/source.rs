//! Formats a world as Rust source for a scenario table. The row pins every generated value, so it stays the same when a
//! later change makes seeds generate different worlds.

use std::fmt::Write as _;

use crate::faults::schedule::{Fault, FaultKind};
use crate::runner::parameters::{self, Parameter, grouped};
use crate::runner::world::World;

/// The row of a world in which a checker failed.
pub(crate) fn write(world: &World, checker: &str, details: &str) -> String {
    let (seed, name) = (world.seed, name(world.seed, checker));
    let lines: String = parameters::ALL.iter().map(|it| line(world, it)).collect();
    let mut text = format!(
        "    Scenario {{\n        name: {name:?},\n        bug: {details:?},\n        etcd_issues: &[],\n        \
         seeds: {seed}..={seed},\n        options: Options::default,\n        shape: |world| {{\n{lines}{}",
        rounds(world)
    );
    match world.schedule.is_empty() {
        true => text.push_str("            world.schedule.clear();\n"),
        false => {
            let faults: String = world.schedule.iter().map(fault).collect();
            let _ = writeln!(
                text,
                "            world.schedule = vec![\n{faults}            ];"
            );
        }
    }
    text.push_str(
        "        },\n        // To be replaced: count the situation that the scenario is for.\n        \
         coverage: |cluster| cluster.counts.answers.get(),\n    },\n",
    );
    text
}

/// A name until somebody finds the fact.
fn name(seed: u64, checker: &str) -> String {
    format!("seed_{seed}_keeps_{}", checker.replace('-', "_"))
}

fn line(world: &World, parameter: &Parameter) -> String {
    let value = (parameter.source)((parameter.get)(world));
    format!("            world.{} = {value};\n", parameter.name)
}

/// What a run of several rounds needs beside: its duration, and what is left out of later rounds.
fn rounds(world: &World) -> String {
    if world.duration.is_zero() {
        return String::new();
    }
    let seconds = grouped(world.duration.as_secs());
    let mut text = format!("            world.duration = Duration::from_secs({seconds});\n");
    let _ = writeln!(text, "            world.fixed = {};", world.fixed);
    // Later rounds are drawn from the same seed.
    text.push_str("            world.omitted = OmittedFeatures::draw(world.seed);\n");
    let scheduled = |number: &&u64| !world.schedule.iter().any(|it| it.number == **number);
    let without = world.without.iter().filter(scheduled);
    let without: Vec<String> = without.map(u64::to_string).collect();
    let _ = writeln!(
        text,
        "            world.without = vec![{}];",
        without.join(", ")
    );
    text
}

fn fault(fault: &Fault) -> String {
    let millis = |time: std::time::Duration| grouped(time.as_millis().try_into().unwrap_or(0));
    format!(
        "                Fault {{\n                    number: {},\n                    \
         at: Duration::from_millis({}),\n                    duration: Duration::from_millis({}),\n                    \
         kind: {},\n                }},\n",
        fault.number,
        millis(fault.at),
        millis(fault.duration),
        kind(&fault.kind)
    )
}

/// The kind as Rust source. Whatever is in square brackets is a `Vec`.
fn kind(kind: &FaultKind) -> String {
    match kind {
        FaultKind::LogWriteFails(member, error) => {
            format!("FaultKind::LogWriteFails({member}, DiskError::{error:?})")
        }
        other => format!("FaultKind::{other:?}").replace('[', "vec!["),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::faults::schedule::DiskError;
    use crate::runner::world::Options;

    #[test]
    fn a_scenario_fixes_all_that_is_drawn() {
        let mut world = World::draw(7, &Options::default());
        let fault = |kind| Fault {
            number: 2,
            at: Duration::from_millis(12_345),
            duration: Duration::from_millis(20),
            kind,
        };
        world.schedule = vec![
            fault(FaultKind::Split(vec![1, 3])),
            fault(FaultKind::LogWriteFails(2, DiskError::Full)),
        ];
        let text = write(&world, "equal-states", "m1 differs");
        for line in [
            "name: \"seed_7_keeps_equal_states\",",
            "bug: \"m1 differs\",",
            "options: Options::default,",
            "at: Duration::from_millis(12_345),",
            "kind: FaultKind::Split(vec![1, 3]),",
            "kind: FaultKind::LogWriteFails(2, DiskError::Full),",
        ] {
            assert!(text.lines().any(|it| it.trim() == line), "{line}\n{text}");
        }
        for parameter in &parameters::ALL {
            assert!(text.contains(&format!("world.{} = ", parameter.name)));
        }
        assert!(!text.contains("world.duration"));
        let options = Options {
            hours: Some(2),
            without: vec![1003],
            ..Options::default()
        };
        let text = write(&World::draw(7, &options), "bank", "less");
        for line in [
            "world.duration = Duration::from_secs(7200);",
            "world.fixed = false;",
            "world.omitted = OmittedFeatures::draw(world.seed);",
            "world.without = vec![1003];",
        ] {
            assert!(text.lines().any(|it| it.trim() == line), "{line}\n{text}");
        }
        world.schedule.clear();
        let text = write(&world, "bank", "less");
        assert!(text.contains("world.schedule.clear();") && !text.contains("Fault "));
    }
}
