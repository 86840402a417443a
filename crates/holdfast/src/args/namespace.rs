//! Gives `-n, --namespace` to every command that names a service or a secret.
//!
//! The command line is parsed twice: first to find the namespace, and then with parsers that put it before each bare name.
//! A command therefore sees only qualified names.

use clap::builder::{NonEmptyStringValueParser, ValueParser};
use clap::{Arg, ArgMatches, Command, value_parser};
use holdfast_client::ServiceName;

const FLAG: &str = "namespace";

fn is_service(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == ValueParser::from(value_parser!(ServiceName)).type_id()
}

fn is_secret(arg: &Arg) -> bool {
    arg.get_id() == "secret"
}

pub(super) fn add_flags(command: Command) -> Command {
    let has_flag = command.get_arguments().any(|arg| arg.get_id() == FLAG);
    let has_name = command
        .get_arguments()
        .any(|arg| is_service(arg) || is_secret(arg));
    let flag = Arg::new(FLAG)
        .short('n')
        .long(FLAG)
        .value_name("NAMESPACE")
        .value_parser(NonEmptyStringValueParser::new())
        .help("Namespace of a name that has none [default: default]");
    command
        .args((has_name && !has_flag).then_some(flag))
        .mut_subcommands(add_flags)
}

/// The namespace that the command line has in the flag.
pub(super) fn selected(matches: &ArgMatches) -> Option<String> {
    if let Some((_, inner)) = matches.subcommand() {
        return selected(inner);
    }
    let name = matches.try_get_one::<String>(FLAG).ok()??;
    (matches.value_source(FLAG) == Some(clap::parser::ValueSource::CommandLine)).then(|| name.clone())
}

pub(super) fn qualify(command: Command, namespace: &str) -> Command {
    let qualified = |arg: Arg| {
        let namespace = namespace.to_owned();
        let parse = move |text: &str| match text.split_once('/') {
            None => Ok(format!("{namespace}/{text}")),
            Some((own, _)) if own == namespace => Ok(text.to_owned()),
            Some(_) => Err(format!("it contradicts --namespace {namespace}")),
        };
        if is_service(&arg) {
            arg.value_parser(move |text: &str| parse(text)?.parse::<ServiceName>())
        } else if is_secret(&arg) {
            arg.value_parser(parse)
        } else {
            arg
        }
    };
    command
        .mut_args(qualified)
        .mut_subcommands(|inner| qualify(inner, namespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_qualifies_a_bare_name_and_must_agree_with_a_qualified_one() {
        let parse = |line: &str| {
            let words: Vec<_> = line.split(' ').map(Into::into).collect();
            let matches = crate::args::parse(&crate::args::command_line(), &words).ok()?;
            let leaf = matches.subcommand()?.1.subcommand()?.1;
            Some(leaf.get_one::<ServiceName>("service")?.to_string())
        };
        for line in [
            "service get web -n shop",
            "services get shop/web",
            "instance list --namespace shop shop/web",
            "change list web -n shop",
        ] {
            assert_eq!(
                parse(&format!("holdfast {line}")).as_deref(),
                Some("shop/web"),
                "{line}"
            );
        }
        assert_eq!(parse("holdfast service get other/web -n shop"), None);
    }
}
