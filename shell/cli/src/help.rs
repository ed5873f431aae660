//! `--help`, `metastore help`, the man page and the shell completions.
//!
//! All of them are generated from the clap definition of the commands and from the server's flag table.

use clap::{Arg, ArgAction, Command, ValueHint};
use clap_complete::Shell;
use metastore_server::config::flag_table::{self, Kind, SECTIONS, Support};
use metastore_server::config::{self, SOURCES, description};

use crate::commands;

/// The output of `--help`, or of `--help=GROUP`.
pub(crate) fn usage(group: Option<&str>) -> String {
    let root = commands::definition();
    let names = root.get_subcommands().map(Command::get_name);
    let names = Vec::from_iter(names).join(", ");
    config::usage(group, &format!("Commands: {names}.\n"))
}

/// The output of `metastore help`: the usage, followed by a summary of each command.
pub(crate) fn overview() -> String {
    let lines = leaves(&commands::definition()).into_iter();
    let lines = lines.map(|(path, about)| format!("  {path:<18} {about}\n"));
    config::usage(None, &format!("\nCommands:\n{}", String::from_iter(lines)))
}

/// The output of `--generate=KIND`, where the kind is a shell or `man`.
pub(crate) fn generate(kind: &str) -> String {
    let Ok(shell) = kind.parse::<Shell>() else {
        return man_page();
    };
    let flags = flag_table::flags().filter(|it| it.support == Support::Supported);
    let flags = flags.map(|flag| {
        let arg = Arg::new(flag.name).long(flag.name).help(flag.help);
        match flag.kind {
            Kind::Bool => arg.action(ArgAction::SetTrue),
            Kind::Choice(words) | Kind::Lenient(words) => arg.value_parser(words.to_vec()),
            _ => arg.value_hint(ValueHint::AnyPath),
        }
    });
    let (mut root, mut script) = (commands::definition().args(flags), Vec::new());
    clap_complete::generate(shell, &mut root, "metastore", &mut script);
    String::from_utf8_lossy(&script).into()
}

/// The words and the summary of each runnable command below `parent`, such as `snapshot save`.
fn leaves(parent: &Command) -> Vec<(String, String)> {
    let mut all = Vec::new();
    for command in parent.get_subcommands() {
        let (name, below) = (command.get_name(), leaves(command));
        if below.is_empty() {
            all.push((
                name.into(),
                command.get_about().unwrap_or_default().to_string(),
            ));
        }
        all.extend(
            below
                .into_iter()
                .map(|it| (format!("{name} {}", it.0), it.1)),
        );
    }
    all
}

fn man_page() -> String {
    let mut page = format!(
        ".TH METASTORE 1 \"\" \"{}\"\n.SH NAME\nmetastore - {}\n.SH SYNOPSIS\n.B metastore\n[flags]\n.br\n\
         .B metastore\nCOMMAND [arguments]\n.SH DESCRIPTION\n{SOURCES}",
        env!("CARGO_PKG_VERSION"),
        env!("CARGO_PKG_DESCRIPTION")
    );
    page += ".SH COMMANDS\nRun `metastore help COMMAND` to see the arguments of a command.\n";
    for (path, about) in leaves(&commands::definition()) {
        page += &format!(".TP\n.B {path}\n{about}.\n");
    }
    page += ".SH SIGNALS\nSIGTERM and SIGINT stop the member. SIGHUP reloads the log level.\n.SH OPTIONS\n";
    for (section, flags) in SECTIONS {
        page += &format!(".SS {section}\n");
        for flag in *flags {
            page += &format!(".TP\n.B --{}\n{}\n", flag.name, description(flag));
        }
    }
    page.replace('-', "\\-")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has bash run the generated script for an empty word after `line`, and returns what it offers.
    fn bash_offers(line: &str) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let complete = format!(
            "COMP_WORDS=({line} ''); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))\n\
             _metastore metastore '' \"${{COMP_WORDS[-2]}}\"; echo \"${{COMPREPLY[@]}}\""
        );
        std::fs::write(&file, generate("bash") + &complete).unwrap();
        let output = std::process::Command::new("bash").arg(file.path()).output();
        let offers = String::from_utf8(output.unwrap().stdout).unwrap();
        offers.split_whitespace().map(Into::into).collect()
    }

    #[test]
    fn the_help_the_man_page_and_the_completions_know_every_command() {
        let [man, zsh, fish] = ["man", "zsh", "fish"].map(generate);
        let root = commands::definition().override_help(overview());
        let mut pending = vec![(String::new(), &root)];
        while let Some((words, parent)) = pending.pop() {
            let offers = bash_offers(&format!("metastore {words}"));
            for command in parent.get_subcommands() {
                let (name, about) = (command.get_name(), command.get_about().expect("a summary"));
                let path = format!("{words}{name}");
                assert!(offers.iter().any(|it| it == name), "bash: {path}");
                assert!(zsh.contains(&format!("'{name}:")), "zsh: {path}");
                assert!(fish.contains(&format!("-a \"{name}\"")), "fish: {path}");
                assert!(
                    man.contains(&format!(".B {path}").replace('-', "\\-")),
                    "man: {path}"
                );
                assert!(overview().contains(&format!("\n  {path} ")), "help: {path}");
                let line = format!("metastore help {path}");
                let help = root
                    .clone()
                    .try_get_matches_from(line.split(' '))
                    .unwrap_err();
                assert!(help.to_string().starts_with(&about.to_string()), "{help}");
                pending.push((path + " ", command));
            }
        }
        assert!(bash_offers("metastore").contains(&"--data-dir".into()));
        assert!(bash_offers("metastore snapshot restore").contains(&"--to-time".into()));
        assert_eq!(
            bash_offers("metastore --generate"),
            ["man", "bash", "zsh", "fish"]
        );
        assert!(usage(None).lines().count() <= 24);
    }
}
