//! Runs our own Java scenarios, which use the jetcd client.

use std::fs;

use super::Place;
use super::auth::with_each_token;
use super::results::Ended;
use super::tls::broken;
use crate::command::{Child, Failure, Outcome};

pub(super) fn run(place: &Place) -> Result<Vec<Ended>, Failure> {
    install(place)?;
    let file = |name| format!("{}/{name}.java", place.kept.display());
    Child::new("javac", "-proc:none -cp lib/* -d classes")
        .arguments(&["Runner", "Scenarios"].map(file))
        .inside(place.built.clone())
        .run()?;
    let ends = place.built.join("ends.txt");
    with_each_token(place, |servers| {
        let _ = fs::remove_file(&ends);
        let java = Child::new(
            "java",
            "-XX:TieredStopAtLevel=1 -cp classes:lib/* Scenarios ends.txt",
        );
        servers.given_to(java).inside(place.built.clone()).run()?;
        Ended::read_all(&ends)
    })
}

/// Fetches the client and what it needs into `lib/`.
fn install(place: &Place) -> Outcome {
    let pom = place.kept.join("pom.xml");
    let wanted = fs::read_to_string(&pom).map_err(broken(&pom))?;
    let receipt = place.built.join("installed.xml");
    if fs::read_to_string(&receipt).unwrap_or_default() == wanted {
        return Ok(());
    }
    let libraries = place.built.join("lib");
    let _ = fs::remove_dir_all(&libraries);
    Child::new("mvn", "--batch-mode --quiet --strict-checksums")
        .argument("org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies")
        .argument(format!("-DoutputDirectory={}", libraries.display()))
        .inside(place.kept.clone())
        .run()?;
    fs::write(&receipt, wanted).map_err(broken(&receipt))
}
