//! Groups the commands in `holdfast --help`, which clap lists under one heading.

use clap::Command;

const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Run Holdfast",
        &[
            "dev", "setup", "init", "serve", "config", "agent", "lb", "operator", "webhook",
        ],
    ),
    (
        "Run services",
        &[
            "service",
            "recipe",
            "instance",
            "volume",
            "secret",
            "task",
            "job",
            "entity",
            "operation",
            "change",
            "guard",
        ],
    ),
    (
        "Manage the cluster",
        &[
            "status",
            "node",
            "partition",
            "namespace",
            "host",
            "site",
            "rebalance",
        ],
    ),
    ("Back up and recover", &["snapshot", "restore", "recover"]),
    ("Control access", &["tls", "auth", "audit", "context"]),
    ("Get help", &["doctor", "debug", "completions"]),
];

pub(super) fn group_commands(command: Command) -> Command {
    let style = command.get_styles().get_header();
    let mut list = format!("{style}Commands:{style:#}\n");
    for (heading, names) in GROUPS {
        list += &format!(" {style}{heading}{style:#}\n");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            list += &format!(
                "  {name:<12} {}\n",
                about.map(ToString::to_string).unwrap_or_default()
            );
        }
    }
    let options = format!("{style}Options:{style:#}\n{{options}}");
    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{list}\n{options}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let command = crate::args::command_line();
        let mut visible: Vec<&str> = command
            .get_subcommands()
            .filter(|sub| !sub.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(visible, grouped);
    }
}
