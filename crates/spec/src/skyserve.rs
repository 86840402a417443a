//! Converts a SkyServe YAML file into a service file, and lists the fields that have no counterpart.

mod port;

use crate::node::Node;
use crate::parse::{Document, child};
use crate::source::Source;
use crate::{Error, FieldError, Syntax};
use serde::{Deserialize, Serialize};
use std::path::Path;
use toml::{Table, Value};

/// SkyServe's default timeout of one readiness check, in seconds.
const DEFAULT_PROBE_TIMEOUT: &str = "15";

/// The comments that say what an update needs, by how the port was converted.
const ALLOCATED_PORT_NOTE: &str = "\
# Each instance gets a free port on its host, so that an update can start a new one beside the old one.
";
const FIXED_PORT_NOTE: &str = "\
# An update starts a new instance before it stops an old one. The port is fixed, so it waits for a host on which that
# port is free. To update on the same host, set `ports.http = 0` and listen on $PORT.
";

/// Advice for omitted fields, by the start of their path.
const ADVICE: [(&str, &str); 12] = [
    (
        "setup",
        "`setup` runs on the host, not in the container; build it into the image",
    ),
    ("workdir", "copy it to the hosts, and set `directory`"),
    ("file_mounts", "copy or mount the files on the hosts"),
    (
        "envs",
        "it has no value; store a credential with `holdfast secret set` and name it in [secrets], or set a plain value in [environment]",
    ),
    (
        "secrets",
        "store each with `holdfast secret set`, and name it in [secrets]",
    ),
    (
        "resources.ports",
        "only a single port is converted; list the ports in [ports]",
    ),
    (
        "resources.accelerators.",
        "only the count is converted; select the model with `placement.labels`",
    ),
    ("resources.accelerators", "request devices by kind in [devices]"),
    ("resources.image_id", "only a `docker:` image is converted"),
    ("resources", "select suitable hosts with `placement.labels`"),
    (
        "service.replica_policy.dynamic_ondemand_fallback",
        "instances always fall back to regular hosts",
    ),
    (
        "service.load_balancing_policy",
        "choose one of the algorithms of `traffic.balance`",
    ),
];

/// The result of a conversion.
#[derive(Debug, Serialize)]
pub struct Conversion {
    /// The service file, in TOML.
    pub file: String,
    pub omitted: Vec<OmittedField>,
}

/// A field of the SkyServe file that was not converted.
#[derive(Debug, Serialize)]
pub struct OmittedField {
    pub field: String,
    pub advice: &'static str,
}

impl OmittedField {
    fn new(field: String) -> OmittedField {
        let advice = ADVICE.iter().find(|(start, _)| field.starts_with(start));
        let advice = advice.map_or("it has no counterpart", |(_, advice)| advice);
        OmittedField { field, advice }
    }
}

/// Returns whether a document has SkyServe's shape. A service file has neither of these fields.
pub(crate) fn is_skyserve(root: &Node) -> bool {
    matches!(root.get("service"), Some(Node::Table(_)))
        || (root.get("run").is_some() && root.get("command").is_none())
}

/// Converts the file at `path`, or standard input if that is `-`. The service's name is `name`, or else the
/// one in the file, or else that of the file.
pub fn convert(path: &Path, name: Option<&str>) -> Result<Conversion, Error> {
    let source = Source::read(path)?;
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    let default_name = stem.filter(|stem| *stem != "-").unwrap_or("service");
    convert_text(&source.text, name, default_name).map_err(|errors| Error::Invalid {
        path: source.path,
        errors,
    })
}

fn convert_text(text: &str, name: Option<&str>, default_name: &str) -> Result<Conversion, Vec<FieldError>> {
    let syntax = if crate::source::is_json(text) {
        Syntax::Json
    } else {
        Syntax::Yaml
    };
    let documents = Document::parse(text, syntax).map_err(|error| vec![error])?;
    if let Some(second) = documents.get(1) {
        return Err(vec![
            second.locate(FieldError::new("", "expected only one SkyServe service")),
        ]);
    }
    let mut converter = Converter {
        root: &documents[0].root,
        converted: Vec::new(),
        models: Vec::new(),
        file: Table::new(),
    };
    let Some(script) = converter.take("run") else {
        return Err(vec![FieldError::at(
            1,
            "expected a SkyServe file with a `run` script",
        )]);
    };
    let own_name = converter.take("name");
    let (script, port_note) = converter.convert_port(script);
    converter.convert_program(&script);
    converter.convert_resources();
    converter.convert_update();
    converter.convert_accelerators();
    converter.convert_spot();
    converter.convert_service();
    let name = Value::from(name.or(own_name).unwrap_or(default_name));
    let model = |name| OmittedField::new(child("resources.accelerators", name));
    let mut omitted: Vec<_> = converter.models.iter().copied().map(model).collect();
    converter.list_omitted("", converter.root, &mut omitted);
    let comment = |omitted: &OmittedField| {
        format!(
            "# Not converted: {}: {}\n",
            omitted.field.escape_debug(),
            omitted.advice
        )
    };
    let comments: String = omitted.iter().map(comment).collect();
    let file = format!("{comments}{port_note}name = {name}\n{}", converter.file);
    match crate::parse(&file, Syntax::Toml) {
        Ok(_) => Ok(Conversion { file, omitted }),
        Err(errors) => {
            let describe =
                |error: FieldError| format!("cannot convert to `{}`: {}", error.field, error.message);
            Err(errors
                .into_iter()
                .map(|error| FieldError::at(1, describe(error)))
                .collect())
        }
    }
}

struct Converter<'a> {
    root: &'a Node,
    /// The paths of the SkyServe fields that have been converted.
    converted: Vec<String>,
    /// The GPU models of which only the count has been converted.
    models: Vec<&'a str>,
    file: Table,
}

impl<'a> Converter<'a> {
    /// Returns a scalar, or the only item of a list, and marks the field as converted.
    fn take(&mut self, path: &str) -> Option<&'a str> {
        self.take_if(path, |_| true)
    }

    fn take_if(&mut self, path: &str, is_convertible: impl Fn(&str) -> bool) -> Option<&'a str> {
        let text = match self.root.get(path)? {
            Node::List(items) if items.len() == 1 => items[0].text(),
            node => node.text(),
        };
        let text = text.filter(|text| is_convertible(text))?;
        self.converted.push(path.to_owned());
        Some(text)
    }

    /// Sets the field of the service file at a dotted path.
    fn set(&mut self, path: &str, value: impl Into<Value>) {
        let mut names: Vec<&str> = path.split('.').collect();
        let last = names.pop().unwrap_or_default();
        let table = names.into_iter().try_fold(&mut self.file, |table, name| {
            table
                .entry(name)
                .or_insert(Value::Table(Table::new()))
                .as_table_mut()
        });
        table.map(|table| table.insert(last.to_owned(), value.into()));
    }

    /// Copies a number, and appends `unit` if there is one. `4+` means at least 4, as a reservation does.
    fn copy_number(&mut self, from: &str, to: &str, unit: &str) -> bool {
        let is_number = |text: &str| text.trim_end_matches('+').parse::<f64>().is_ok();
        let Some(text) = self
            .take_if(from, is_number)
            .map(|text| text.trim_end_matches('+'))
        else {
            return false;
        };
        match (unit, text.parse::<i64>(), text.parse::<f64>()) {
            ("", Ok(number), _) => self.set(to, number),
            ("", _, Ok(number)) => self.set(to, number),
            _ => self.set(to, format!("{text}{unit}")),
        }
        true
    }

    fn convert_program(&mut self, script: &str) {
        let image = self.take_if("resources.image_id", |id| id.starts_with("docker:"));
        let mut prologue = "";
        if let Some(image) = image.and_then(|id| id.strip_prefix("docker:")) {
            self.set("image", image);
        } else if let Some(setup) = self.take("setup") {
            self.set("setup", vec!["bash", "-c", setup]);
            // SkyServe runs both scripts in the same directory.
            prologue = "cd \"$HOLDFAST_SHARED\" || exit\n";
        }
        self.set("command", vec!["bash", "-c", &format!("{prologue}{script}")]);
    }

    /// Converts `L4`, `L4:2`, `{L4: 2}`, or alternatives that all have the same count.
    fn convert_accelerators(&mut self) {
        let path = "resources.accelerators";
        let choices: Vec<(&str, Option<&str>)> = match self.root.get(path) {
            Some(Node::Table(fields)) => fields
                .iter()
                .map(|(name, count)| (name.as_str(), count.text()))
                .collect(),
            Some(Node::List(items)) => items
                .iter()
                .filter_map(|item| Some((item.text()?, None)))
                .collect(),
            node => node
                .and_then(Node::text)
                .map(|text| (text, None))
                .into_iter()
                .collect(),
        };
        let parse = |(text, count): (&'a str, Option<&'a str>)| {
            let (model, count) = text.split_once(':').unwrap_or((text, count.unwrap_or("1")));
            let count = count.trim().trim_end_matches('+').parse::<f64>().ok()?.ceil() as i64;
            (count > 0 && !model.starts_with("tpu")).then_some((model, count))
        };
        let choices: Vec<_> = choices
            .into_iter()
            .map(parse)
            .collect::<Option<_>>()
            .unwrap_or_default();
        if let Some(&(_, count)) = choices.first()
            && choices.iter().all(|choice| choice.1 == count)
        {
            self.set("devices.gpu", count);
            self.converted.push(path.to_owned());
            self.models = choices.iter().map(|choice| choice.0).collect();
        }
    }

    fn convert_spot(&mut self) {
        let is_true = |text: &str| ["true", "yes", "on"].contains(&text.to_ascii_lowercase().as_str());
        let policy = |name| child("service.replica_policy", name);
        let falls_back = self
            .take_if(&policy("dynamic_ondemand_fallback"), is_true)
            .is_some();
        // A fallback to regular hosts makes sense only for spot instances.
        if self.take("resources.use_spot").map_or(falls_back, is_true) {
            let to = "placement.preemptible.min_regular";
            self.set(to, 0);
            self.copy_number(&policy("base_ondemand_fallback_replicas"), to, "");
        }
    }

    fn convert_probe_request(&mut self) {
        let path = |name| child("service.readiness_probe", name);
        let mut headers = Table::new();
        if let Some(Node::Table(fields)) = self.root.get(&path("headers"))
            && fields.iter().all(|(_, value)| value.text().is_some())
        {
            headers.extend(
                fields
                    .iter()
                    .filter_map(|(name, value)| Some((name.clone(), value.text()?.into()))),
            );
            self.converted.push(path("headers"));
        }
        let body = self.root.get(&path("post_data")).and_then(|node| match node {
            Node::Table(_) | Node::List(_) => Some(serde_json::Value::deserialize(node).ok()?.to_string()),
            Node::Scalar { .. } | Node::Null => node.text().map(str::to_owned),
        });
        if let Some(body) = body {
            self.set("readiness.body", self.substitute_envs(&body));
            self.converted.push(path("post_data"));
            if !headers
                .keys()
                .any(|name| name.eq_ignore_ascii_case("content-type"))
            {
                headers.insert("content-type".to_owned(), "application/json".into());
            }
        }
        if !headers.is_empty() {
            self.set("readiness.headers", headers);
        }
    }

    /// Replaces `$NAME` and `${NAME}` in JSON text by the values of `envs`, as SkyServe does. A probe's body
    /// is sent verbatim.
    fn substitute_envs(&self, json: &str) -> String {
        let mut parts = json.split('$');
        let mut result = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let braced = part.strip_prefix('{').and_then(|inner| inner.split_once('}'));
            let (name, rest) = braced.unwrap_or(part.split_at(end.unwrap_or(part.len())));
            match self.root.get(&child("envs", name)).and_then(Node::text) {
                Some(value) => {
                    let quoted = serde_json::Value::from(value).to_string();
                    result.extend([&quoted[1..quoted.len() - 1], rest]);
                }
                None => result.extend(["$", part]),
            }
        }
        result
    }

    fn convert_resources(&mut self) {
        let mut environment = Table::new();
        for (name, value) in self.root.get("envs").map_or(&[][..], Node::fields) {
            if let Some(text) = value.text() {
                environment.insert(name.clone(), text.into());
                self.converted.push(child("envs", name));
            }
        }
        if !environment.is_empty() {
            self.set("environment", environment);
        }
        self.copy_number("resources.cpus", "resources.cpu", "");
        self.copy_number("resources.memory", "resources.memory", "GiB");
    }

    /// SkyServe starts a new replica before it stops an old one, whatever their number.
    fn convert_update(&mut self) {
        self.set("update.max_surge", 1);
        self.set("update.max_unavailable", 0);
    }

    /// SkyServe gives each replica a machine, so its port is fixed. Here the agent allocates the port if the program
    /// can be made to follow. Returns the script to run, and a comment for the file.
    fn convert_port(&mut self, script: &str) -> (String, &'static str) {
        let is_number = |text: &str| text.parse::<i64>().is_ok();
        let opened = self.take_if("resources.ports", is_number);
        // The service's own port, if it names one, is the one that receives traffic.
        let port = self.take_if("service.ports", is_number).or(opened);
        self.set("ports.http", 0);
        let Some(port) = port else {
            return (script.to_owned(), "");
        };
        let image = self.root.get("resources.image_id").and_then(Node::text);
        if image.is_some_and(|id| id.starts_with("docker:")) && matches!(port.parse::<u16>(), Ok(1..)) {
            self.set(
                "settings",
                Table::from_iter([("port.http".to_owned(), port.into())]),
            );
            return (script.to_owned(), ALLOCATED_PORT_NOTE);
        }
        let variables = self.root.get("envs").map_or(&[][..], Node::fields);
        let mut others = variables
            .iter()
            .map(|(_, value)| value)
            .chain(self.root.get("setup"));
        let is_used_elsewhere = others.any(|node| node.text().is_some_and(|text| text.contains(port)));
        if !is_used_elsewhere && let Some(script) = port::with_allocated_port(script, port) {
            return (script, ALLOCATED_PORT_NOTE);
        }
        self.set("ports.http", port.parse::<i64>().unwrap_or_default());
        (script.to_owned(), FIXED_PORT_NOTE)
    }

    fn convert_service(&mut self) {
        let probe = "service.readiness_probe";
        if let Some(path) = self.take(probe).or_else(|| self.take(&child(probe, "path"))) {
            self.set("readiness.http", path);
            self.set("readiness.timeout", format!("{DEFAULT_PROBE_TIMEOUT}s"));
            self.copy_number(&child(probe, "timeout_seconds"), "readiness.timeout", "s");
            // SkyServe probes during its initial delay, and gives up when that ends.
            self.copy_number(&child(probe, "initial_delay_seconds"), "readiness.deadline", "s");
            self.convert_probe_request();
        }
        let is_known = |policy: &str| matches!(policy, "round_robin" | "least_load");
        if let Some(policy) = self.take_if("service.load_balancing_policy", is_known) {
            self.set("traffic.balance", policy.replace('_', "-"));
        }
        let policy = |name| child("service.replica_policy", name);
        if self.root.get(&policy("max_replicas")).is_none() {
            self.copy_number("service.replicas", "instances", "");
            self.copy_number(&policy("min_replicas"), "instances", "");
            return;
        }
        for (from, to, unit) in [
            ("min_replicas", "instances.min", ""),
            ("max_replicas", "instances.max", ""),
            ("target_qps_per_replica", "instances.target.requests", ""),
            ("upscale_delay_seconds", "instances.up_delay", "s"),
            ("downscale_delay_seconds", "instances.down_delay", "s"),
        ] {
            self.copy_number(&policy(from), to, unit);
        }
    }

    fn list_omitted(&self, path: &str, table: &Node, omitted: &mut Vec<OmittedField>) {
        const SECTIONS: [&str; 5] = [
            "envs",
            "resources",
            "service",
            "service.readiness_probe",
            "service.replica_policy",
        ];
        for (name, value) in table.fields() {
            let field = child(path, name);
            if SECTIONS.contains(&field.as_str()) && matches!(value, Node::Table(_) | Node::Null) {
                self.list_omitted(&field, value, omitted);
            } else if !self.converted.contains(&field) {
                omitted.push(OmittedField::new(field));
            }
        }
    }
}

#[cfg(test)]
mod tests;
