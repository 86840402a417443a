//! Gives a stored service the current version of its built-in recipe, without the service's file.
//!
//! The file may be outdated or gone: commands have scaled the service since, and secrets have been rotated. So the stored
//! specification stays, and only what belongs to the recipe is replaced. That is its code, and the declarations that describe the code.
//! The parameters are read back from where the expansion has put them, and are expanded again.
//!
//! Invariants:
//!
//! - Code that a user has changed is never replaced.
//! - No size, limit, listener, certificate or version of a secret changes.

use serde_json::{Map, Value, json};
use service_machine::Spec;
use service_machine::workload::{Component, RecipeOrigin};
use sha2::{Digest, Sha256};

use super::built_in::{OLDEST_SAFE_VERSION, RECIPES, RELEASED};
use super::expand::{PARAMETERS, assigned_value};
use super::{Kind, Parameter, Recipe};
use crate::{Syntax, parse, to_machine};

/// A built-in recipe that the service runs in a version that can lose data.
pub fn unsafe_origin(spec: &Spec) -> Option<&RecipeOrigin> {
    spec.components.iter().find_map(unsafe_origin_of)
}

fn unsafe_origin_of(component: &Component) -> Option<&RecipeOrigin> {
    component.spec.launch.origin.as_ref().filter(|origin| {
        origin.version < OLDEST_SAFE_VERSION && RECIPES.iter().any(|(name, _)| *name == origin.recipe)
    })
}

/// Returns the service with the current version of each such recipe, or says why only its file can update it.
pub fn update(spec: &Spec) -> Result<Spec, String> {
    let mut next = spec.clone();
    for main in &spec.components {
        let Some(origin) = unsafe_origin_of(main) else {
            continue;
        };
        let recipe = Recipe::find(&origin.recipe, None)?;
        if recipe.components[1..].iter().any(|(name, _)| *name == main.name) {
            continue;
        }
        for current in expand_again(&recipe, main)?.components {
            let name = current.name.clone();
            let stored = next.components.iter_mut().find(|stored| stored.name == name);
            let stored = stored.ok_or_else(|| format!("it lacks the recipe's component {name}"))?;
            if !is_released(stored, &current) {
                return Err(format!("component {name} has scripts or hooks of its own"));
            }
            if stored.spec.roles.is_some() && stored.spec.scaling.min < 2 {
                return Err(format!("restarting the only instance of {name} is an outage"));
            }
            replace_code(stored, current);
        }
    }
    match unsafe_origin(&next) {
        Some(_) => Err("it lacks the recipe's main component".to_owned()),
        None => Ok(next),
    }
}

/// What the current recipe makes of a component's parameters alone.
fn expand_again(recipe: &Recipe, main: &Component) -> Result<Spec, String> {
    let mut own = Map::from_iter([("recipe".to_owned(), json!(recipe.name))]);
    for (key, parameter) in &recipe.manifest.parameters {
        own.extend(stored_value(key, parameter, &main.spec).map(|value| (key.clone(), value)));
    }
    let file = json!({"name": "service", "components": {main.name.as_str(): own}});
    match parse(&file.to_string(), Syntax::Json) {
        Ok(definition) => Ok(to_machine(&definition.spec)),
        Err(errors) => Err(format!(
            "the current recipe refuses {}: {}",
            errors[0].field, errors[0].message
        )),
    }
}

fn stored_value(key: &str, parameter: &Parameter, part: &Spec) -> Option<Value> {
    let secret = |variable: &str| {
        let found = part
            .launch
            .secrets
            .iter()
            .find(|secret| secret.variable == variable)?;
        Some(json!(found.name))
    };
    let text = match (parameter.kind, parameter.variable.as_deref()) {
        (Kind::Secret | Kind::SecretFile, variable) => return secret(variable?),
        (Kind::Secrets, _) | (_, None) => assigned_value(&part.files.get(PARAMETERS)?.template, key)?,
        (_, Some(variable)) => part.launch.environment.get(variable)?.clone(),
    };
    if text.is_empty() {
        return None;
    }
    let entries = text.lines().filter_map(|line| line.split_once(' '));
    match parameter.kind {
        Kind::Boolean => Some(json!(text == "true")),
        Kind::List => Some(text.split('\n').collect()),
        Kind::Table => Some(entries.collect()),
        Kind::Secrets => entries
            .map(|(name, variable)| Some((name, secret(variable)?)))
            .collect(),
        Kind::Text | Kind::Secret | Kind::SecretFile => Some(json!(text)),
    }
}

/// Whether all that `current` would replace is as a released version of the recipe had it.
fn is_released(stored: &Component, current: &Component) -> bool {
    let (part, digest) = (&stored.spec, digest(&stored.spec, &current.spec));
    part.launch.origin.as_ref().is_some_and(|origin| {
        RELEASED.iter().any(|(recipe, version, digests)| {
            *recipe == origin.recipe && *version == origin.version && digests.contains(&digest.as_str())
        })
    })
}

fn digest(stored: &Spec, current: &Spec) -> String {
    let mut words: Vec<&str> = stored.launch.command.iter().map(String::as_str).collect();
    words.extend(
        stored
            .roles
            .iter()
            .flat_map(|roles| &roles.probe)
            .map(String::as_str),
    );
    for (name, file) in &stored.files {
        if name != PARAMETERS && current.files.contains_key(name) {
            words.extend([name.as_str(), &file.template]);
        }
    }
    for (name, hook) in &stored.hooks {
        if current.hooks.contains_key(name) {
            words.extend([name].into_iter().chain(&hook.command).map(String::as_str));
        }
    }
    format!("{:x}", Sha256::digest(words.join("\0")))[..16].to_owned()
}

fn replace_code(stored: &mut Component, current: Component) {
    stored.fixed_shards |= current.fixed_shards;
    for name in current.discover {
        if !stored.discover.contains(&name) {
            stored.discover.push(name);
        }
    }
    let (part, current) = (&mut stored.spec, current.spec);
    part.launch.origin = current.launch.origin;
    part.launch.command = current.launch.command;
    part.files.extend(current.files);
    for (name, mut hook) in current.hooks {
        hook.timeout_ms = part
            .hooks
            .get(&name)
            .map_or(hook.timeout_ms, |own| own.timeout_ms);
        part.hooks.insert(name, hook);
    }
    if let Some((roles, current)) = part.roles.as_mut().zip(current.roles) {
        roles.probe = current.probe;
        roles.position_survives_restart = current.position_survives_restart;
    }
    for port in current.launch.ports {
        if part.launch.ports.iter().all(|own| own.name != port.name) {
            part.launch.ports.push(port);
        }
    }
    for secret in &mut part.launch.secrets {
        let mut secrets = current.launch.secrets.iter();
        if let Some(current) = secrets.find(|current| current.variable == secret.variable) {
            secret.reload = current.reload;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const OWN_LINES: &str = r#"
        password = "admin"
        users = { b = "y", a = "x" }
        settings = { "a.b" = "it's {{ 7 }} '", empty = "" }
        instances = 5
        hooks.validate.timeout = "7m"
    "#;

    fn file(recipe: &str, lines: &str) -> String {
        format!("name = 'a'\n[components.redis]\nrecipe = '{recipe}'\n{lines}")
    }

    /// A service as a release has stored it.
    fn released(release: &str, recipe: &str, lines: &str) -> Spec {
        let directory = tempfile::tempdir().unwrap();
        let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/compat/golden");
        let archive = format!("{golden}/{release}/recipes.tar.xz");
        let tar = Command::new("tar")
            .args(["-xf", &archive])
            .current_dir(&directory)
            .status();
        assert!(tar.unwrap().success());
        let path = directory.path().join("a.toml");
        std::fs::write(&path, file(&format!("./recipes/{recipe}"), lines)).unwrap();
        let mut spec = to_machine(&crate::read_all(&path).unwrap()[0].spec);
        for component in &mut spec.components {
            component.spec.launch.origin.as_mut().unwrap().recipe = recipe.to_owned();
        }
        spec
    }

    #[test]
    fn every_released_version_gets_the_code_that_its_file_would_get() {
        for (recipe, version, _) in RELEASED {
            let mut lines = OWN_LINES.replace("hooks.validate.timeout", "stop_grace");
            if (recipe, version) == ("postgres", 2) {
                lines += "pooler = true\nhba = ['a b', 'c']\nbin = '/opt'";
            }
            let old = released(["a3f745fc", "b7dd4a79"][version as usize - 1], recipe, &lines);
            assert_eq!(unsafe_origin(&old).unwrap().version, version);
            let updated = update(&old).unwrap_or_else(|error| panic!("{recipe} {version}: {error}"));
            assert!(updated.validate().is_empty() && unsafe_origin(&updated).is_none());
            let mut applied = to_machine(&parse(&file(recipe, &lines), Syntax::Toml).unwrap().spec);
            for (applied, updated) in applied.components.iter_mut().zip(&updated.components) {
                // Only an operator turns these on.
                applied.spec.launch.tls = updated.spec.launch.tls.clone();
                applied.spec.archive = updated.spec.archive;
            }
            assert!(updated == applied, "{recipe} {version}");
        }
    }

    #[test]
    fn timeouts_and_versions_of_secrets_stay() {
        let mut old = released("b7dd4a79", "postgres", OWN_LINES);
        old.secrets_mut().for_each(|secret| secret.version = 7);
        let updated = update(&old).unwrap();
        assert_eq!(updated.components[0].spec.hooks["validate"].timeout_ms, 420_000);
        assert!(updated.secrets().eq(old.secrets()));
    }

    #[test]
    fn own_code_and_a_single_instance_are_left_to_the_operator() {
        for (lines, expected) in [
            ("hooks.promote = 'true'", "hooks of its own"),
            ("files.'run.sh' = 'true'", "hooks of its own"),
            ("instances = 1\nroles.acks = 0", "only instance"),
        ] {
            let old = released("b7dd4a79", "redis", &format!("password = 'a'\n{lines}"));
            let error = update(&old).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
