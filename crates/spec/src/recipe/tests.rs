//! Tests of the expansion, and of the built-in recipes' manifests.

use std::process::Command;

use holdfast_api::v1;

use super::Recipe;
use crate::{File, Syntax, load, parse, with_defaults};

fn postgres(lines: &str) -> Result<v1::Spec, String> {
    let text = format!("name = 'db'\n[components.pg]\nrecipe = 'postgres'\npassword = 'admin'\n{lines}");
    let parsed = parse(&text, Syntax::Toml).map_err(|errors| errors[0].to_string())?;
    Ok(parsed.spec.components[0].spec.clone().unwrap())
}

fn render(template: &str, password: &str) -> String {
    let context = serde_json::json!({"env": {"PGPASSWORD": password}});
    String::from_utf8(jinja::render("a", template, &context).unwrap()).unwrap()
}

#[test]
fn built_in_recipes_expand_to_files_that_can_be_applied_again() {
    for recipe in Recipe::built_in() {
        let path = format!(
            "{}/../../examples/recipes/{}.toml",
            env!("CARGO_MANIFEST_DIR"),
            recipe.name
        );
        let definition = load(path.as_ref()).unwrap().definitions.remove(0);
        let stored = with_defaults(&definition.spec);
        let main = stored.components[0].spec.as_ref().unwrap();
        let origin = main.launch.as_ref().unwrap().origin.as_ref().unwrap();
        assert_eq!(
            (&origin.recipe, origin.version),
            (&recipe.name, recipe.manifest.version)
        );
        assert_eq!(render(&main.files["run.sh"].template, ""), recipe.files["run.sh"]);
        let file = File {
            name: Some(definition.name),
            ..File::from_spec(&stored)
        };
        let again = parse(&toml::to_string(&file).unwrap(), Syntax::Toml).unwrap();
        assert_eq!(with_defaults(&again.spec), stored);
    }
}

#[test]
fn own_fields_are_merged_into_those_of_the_recipe() {
    let spec =
        postgres("instances = 5\nroles = { acks = 2 }\nusers = { b = 'y', a = 'x' }\nuser = ''").unwrap();
    let roles = spec.roles.unwrap();
    assert_eq!(
        (spec.scaling.unwrap().min, roles.acks, roles.probe.is_empty()),
        (5, 2, false)
    );
    let launch = spec.launch.unwrap();
    let secrets: Vec<_> = launch
        .secrets
        .iter()
        .map(|secret| (&*secret.variable, &*secret.name))
        .collect();
    assert_eq!(
        secrets,
        [
            ("PGPASSWORD", "admin"),
            ("USER_PASSWORD_1", "x"),
            ("USER_PASSWORD_2", "y")
        ]
    );
    assert_eq!(launch.user, "");
}

#[test]
fn a_setting_changes_no_program() {
    assert_eq!(
        postgres("settings = { work_mem = '8MB' }").unwrap().launch,
        postgres("").unwrap().launch
    );
}

#[test]
fn values_stay_text_in_templates_and_shells() {
    let value = r#"it's {{ 7 * 7 }} {% raw %} {# $(exit 1) `x` \ "{{{"#;
    let spec = postgres(&format!("settings.a.b = {value:?}")).unwrap();
    let script = render(&spec.files["parameters.sh"].template, value)
        + r#"printf %s "$PARAMETER_SETTINGS $PGPASSWORD""#;
    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
    assert_eq!(
        String::from_utf8(output.stdout).unwrap(),
        format!("a.b {value} {value}")
    );
}

#[test]
fn errors_name_the_line_and_the_parameter() {
    for (lines, expected) in [
        (
            "settings = { Port = 1 }",
            "5: components.pg.settings: `Port` is managed by the recipe",
        ),
        ("settings = { a = \"b\\nport 1\" }", "one line"),
        ("settings = { 'a b' = 1 }", "letters, digits"),
        ("settings = 3", "expected a table"),
        ("tls_key = 'key'", "requires `tls_certificate`"),
        ("instances = 1", "roles.acks"),
        (
            "roles.priorities = [{ priority = 'never' }]",
            "no instance that may be the primary",
        ),
    ] {
        let error = postgres(lines).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    for (component, expected) in [
        ("recipe = 'postgres'", "password: is required"),
        ("recipe = 'postgress'", "use one of postgres, "),
        ("recipe = './postgres'", "only built-in"),
        ("recipe = 'redis-sentinel'", "must be named `redis`"),
    ] {
        let errors = parse(&format!("name = 'a'\n[components.x]\n{component}"), Syntax::Toml).unwrap_err();
        assert!(errors[0].to_string().contains(expected), "{errors:?}");
    }
}

#[test]
fn a_directory_gives_the_same_hooks_as_the_built_in_recipe() {
    let base = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    for recipe in Recipe::built_in() {
        let directory = Recipe::find(&format!("recipes/{}", recipe.name), Some(base.as_ref())).unwrap();
        assert_eq!(
            (directory.name, directory.files),
            (format!("./{}", recipe.name), recipe.files)
        );
    }
}
