//! The man page and the completions of shells, made from the table of flags.

use super::flag_table::{self, Flag, Kind, SECTIONS, Support};
use super::help::{SOURCES, description};

/// The text for a value of `--generate`.
pub(super) fn text(kind: &str) -> Option<String> {
    let each = |line: fn(&Flag) -> String| -> String {
        flag_table::flags()
            .filter(|it| it.support == Support::Supported)
            .map(line)
            .collect()
    };
    Some(match kind {
        "man" => man_page(),
        "bash" => format!(
            "complete -o default -W 'snapshot save restore status migrate check --help{}' metastore\n",
            each(|it| format!(" --{}", it.name))
        ),
        "zsh" => format!("#compdef metastore\n_arguments{}\n", each(zsh)),
        "fish" => each(fish),
        _ => return None,
    })
}

fn man_page() -> String {
    let mut page = format!(
        ".TH METASTORE 1 \"\" \"{}\"\n.SH NAME\nmetastore - {}\n.SH SYNOPSIS\n.B metastore\n[flags]\n.SH DESCRIPTION\n{SOURCES}",
        env!("CARGO_PKG_VERSION"),
        env!("CARGO_PKG_DESCRIPTION")
    );
    page += ".SH COMMANDS\nmetastore snapshot save|restore|status, metastore migrate, metastore check and metastore replay work on data. metastore top, who, quota and drain work on a running cluster. Each has --help.\n";
    page += ".SH SIGNALS\nSIGTERM and SIGINT stop the member. SIGHUP reloads the log level.\n.SH OPTIONS\n";
    for (section, flags) in SECTIONS {
        page += &format!(".SS {section}\n");
        page.extend(
            flags
                .iter()
                .map(|it| format!(".TP\n.B --{}\n{}\n", it.name, description(it))),
        );
    }
    page.replace('-', "\\-")
}

fn zsh(flag: &Flag) -> String {
    let (name, help) = (
        flag.name,
        flag.help
            .replace('[', "\\[")
            .replace(']', "\\]")
            .replace('\'', "'\\''"),
    );
    match flag.kind {
        Kind::Bool => format!(" \\\n  '--{name}[{help}]'"),
        Kind::Choice(words) => format!(" \\\n  '--{name}=[{help}]:value:({})'", words.join(" ")),
        _ => format!(" \\\n  '--{name}=[{help}]:value:_files'"),
    }
}

fn fish(flag: &Flag) -> String {
    let value = match flag.kind {
        Kind::Bool => String::new(),
        Kind::Choice(words) => format!(" -x -a '{}'", words.join(" ")),
        _ => " -r".to_owned(),
    };
    format!(
        "complete -c metastore -l {}{value} -d '{}'\n",
        flag.name,
        flag.help.replace('\'', "\\'")
    )
}
