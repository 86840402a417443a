//! `holdfast recipe`: lists, shows, exports and tests recipes. None of these needs a cluster.

mod cluster;
mod combination;
mod hook_killer;
mod invariants;
mod rules;
mod scenario;
mod service_file;
mod steps;
mod writer;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::Serialize;
use spec::recipe::{Manifest, Recipe};

use crate::failure::{Failure, Result};
use crate::output::{Output, cell, count, json};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast recipe                            list the built-in recipes
  holdfast recipe show postgres
  holdfast recipe test ./my-recipe

A component uses one with `recipe = \"NAME\"`, or with the path of a directory. Without a subcommand, lists recipes.")]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the built-in recipes
    #[command(after_help = "\
Examples:
  holdfast recipe list -o json")]
    List,
    /// Show a recipe's parameters
    #[command(after_help = "\
Examples:
  holdfast recipe show postgres")]
    Show {
        /// A built-in recipe, or a directory such as ./my-recipe
        recipe: String,
    },
    /// Write a built-in recipe to a new directory, as the start of your own
    #[command(after_help = "\
Examples:
  holdfast recipe export redis my-recipe")]
    Export {
        /// A built-in recipe
        recipe: String,
        /// The directory to create
        directory: PathBuf,
    },
    /// Run a recipe through failures and changes on a local cluster, and check that it keeps its rules
    Test(scenario::Args),
}

#[derive(Serialize)]
struct Described<'a> {
    name: &'a str,
    #[serde(flatten)]
    manifest: &'a Manifest,
}

#[derive(Serialize)]
struct List<'a> {
    recipes: Vec<Described<'a>>,
}

#[derive(Serialize)]
struct Exported<'a> {
    directory: &'a Path,
    files: Vec<&'a String>,
}

fn find(reference: &str) -> Result<Recipe> {
    Recipe::find(reference, Some(Path::new("."))).map_err(Failure::usage)
}

fn describe(recipe: &Recipe) -> Described<'_> {
    Described {
        name: &recipe.name,
        manifest: &recipe.manifest,
    }
}

/// Runs the command.
pub async fn run(args: Args, output: &Output) -> Result {
    match args.command.unwrap_or(Command::List) {
        Command::List => {
            let recipes = Recipe::built_in();
            let row = |recipe: &Recipe| {
                vec![
                    cell(&recipe.name),
                    cell(recipe.manifest.version),
                    cell(&recipe.manifest.description),
                ]
            };
            let list = List {
                recipes: recipes.iter().map(describe).collect(),
            };
            output.show(&list, |output| {
                output.table(
                    &["NAME", "VERSION", "DESCRIPTION"],
                    recipes.iter().map(row).collect(),
                )
            })
        }
        Command::Show { recipe } => {
            let recipe = find(&recipe)?;
            output.show(&describe(&recipe), |output| parameters(output, &recipe))
        }
        Command::Export { recipe, directory } => {
            let recipe = find(&recipe)?;
            let written = std::fs::create_dir(&directory).and_then(|()| recipe.write_to(&directory));
            written.map_err(|error| {
                Failure::failed(format!("cannot create {}: {error}", directory.display()))
            })?;
            let text = format!(
                "wrote {} to {}",
                count(recipe.files.len(), "file"),
                directory.display()
            );
            output.done(
                &Exported {
                    directory: &directory,
                    files: recipe.files.keys().collect(),
                },
                text,
            )
        }
        Command::Test(args) => scenario::run(find(&args.recipe)?, args, output).await,
    }
}

fn parameters(output: &Output, recipe: &Recipe) -> String {
    let manifest = &recipe.manifest;
    let rows = manifest.parameters.iter().map(|(name, parameter)| {
        let kind = json(&parameter.kind);
        let required = if parameter.required { ", required" } else { "" };
        vec![
            cell(name),
            cell(format!("{}{required}", kind.as_str().unwrap_or_default())),
            cell(&parameter.description),
        ]
    });
    let table = output.table(&["PARAMETER", "TYPE", "DESCRIPTION"], rows.collect());
    format!(
        "{}, version {}: {}\n\n{table}",
        recipe.name, manifest.version, manifest.description
    )
}
