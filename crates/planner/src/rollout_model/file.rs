//! The service file that the model's operator edits.

use service_machine::Spec;

/// The bake time of every file.
pub const BAKE_MS: u64 = 5000;

/// The kind of service.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum Shape {
    #[default]
    Stateless,
    /// Stateless, with as many instances as there are jobs, down to none.
    Autoscaled,
    Entities,
    /// Each instance has data of its own.
    Volumes,
    /// Two shards of a stateless component.
    Sharded,
    /// This many shards with a primary, whose writes one replica acknowledges.
    Database(u32),
    /// One such shard, and a stateless component after it.
    Proxied,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum Strategy {
    #[default]
    InPlace,
    TwoInPlace,
    Surge,
    BlueGreen,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum Guard {
    #[default]
    None,
    Protected,
    Budget,
    Frozen,
    /// Allows only someone else.
    Exclusive,
}

/// A release of the program. The model's hosts run its `behavior`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Release {
    pub behavior: &'static str,
    pub number: u32,
}

#[derive(Debug, Clone, PartialEq)]
pub struct File {
    pub shape: Shape,
    pub release: Release,
    /// In each shard. If the service is autoscaled, the maximum.
    pub instances: u32,
    pub strategy: Strategy,
    pub has_canary: bool,
    pub waves: &'static [&'static str],
    pub has_sites: bool,
    pub guard: Guard,
    pub max_restarts: u32,
}

impl Release {
    pub fn command(self) -> Vec<String> {
        vec![self.behavior.to_owned(), self.number.to_string()]
    }

    pub fn is_broken(self) -> bool {
        !["good", "slow"].contains(&self.behavior)
    }

    /// The newest schema of entities that it reads and writes. Every third release raises it.
    pub fn schema(self) -> u32 {
        1 + self.number / 3
    }
}

impl Shape {
    pub fn has_components(self) -> bool {
        matches!(self, Shape::Sharded | Shape::Database(_) | Shape::Proxied)
    }

    pub fn has_volumes(self) -> bool {
        matches!(self, Shape::Volumes | Shape::Database(_) | Shape::Proxied)
    }

    /// The names of the components. That of a plain service is empty.
    pub fn components(self) -> &'static [&'static str] {
        match self {
            Shape::Sharded => &["app"],
            Shape::Database(_) => &["db"],
            Shape::Proxied => &["db", "app"],
            _ => &[""],
        }
    }

    pub fn shards(self) -> u32 {
        match self {
            Shape::Sharded => 2,
            Shape::Database(shards) => shards,
            _ => 1,
        }
    }
}

impl Default for File {
    fn default() -> File {
        File {
            shape: Shape::Stateless,
            release: Release {
                behavior: "good",
                number: 1,
            },
            instances: 4,
            strategy: Strategy::InPlace,
            has_canary: false,
            waves: &[],
            has_sites: false,
            guard: Guard::None,
            max_restarts: 5,
        }
    }
}

impl File {
    pub fn toml(&self) -> String {
        let mut lines = vec!["name = \"web\"".to_owned()];
        if self.has_sites {
            lines.push("sites = [\"trial\", \"east\"]".to_owned());
        }
        if !self.waves.is_empty() {
            lines.push(format!("update.waves = {:?}", self.waves));
        }
        lines.extend(match self.guard {
            Guard::None => None,
            Guard::Protected => Some("guard.deletion_protection = true".to_owned()),
            Guard::Budget => Some("guard.max_unavailable = 1".to_owned()),
            Guard::Frozen => Some("guard.freezes = [{ reason = \"holidays\" }]".to_owned()),
            Guard::Exclusive => Some("guard.allow = [\"user:nobody\"]".to_owned()),
        });
        for component in self.shape.components() {
            lines.extend(self.part(component));
        }
        lines.join("\n")
    }

    fn part(&self, component: &str) -> Vec<String> {
        let mut lines = Vec::new();
        if !component.is_empty() {
            lines.push(format!(
                "[components.{component}]\nshards = {}",
                self.shape.shards()
            ));
        }
        lines.push(format!("command = {:?}", self.release.command()));
        lines.push(match self.shape {
            Shape::Autoscaled => format!("instances = {{ min = 0, max = {}, target.jobs = 1, up_delay = \"1s\", down_delay = \"1s\" }}", self.instances),
            _ => format!("instances = {}", self.instances),
        });
        lines.push(format!(
            "ports.main = 0\nreadiness = {{ tcp = true, deadline = \"30s\" }}\ntraffic.drain = \"1s\"\n\
             restart.max = {}\nupdate.bake = \"{BAKE_MS}ms\"",
            self.max_restarts
        ));
        let optional = [
            (
                self.strategy == Strategy::TwoInPlace,
                "update.max_unavailable = 2",
            ),
            (
                self.strategy == Strategy::Surge && component != "db",
                "update.max_surge = 1",
            ),
            (
                self.strategy == Strategy::BlueGreen && component != "db",
                "update.mode = \"blue-green\"",
            ),
            (self.has_canary, "update.canary = { instances = 1, traffic = 10 }"),
            (self.shape == Shape::Entities, "entities = {}"),
            (self.shape == Shape::Volumes || component == "db", "volume = {}"),
            (
                self.shape == Shape::Proxied && component == "app",
                "after = [\"db\"]",
            ),
            (
                component == "db",
                "placement.anti_affinity = \"host\"\nroles = { acks = 1, probe = \"role\" }\n\
                 hooks = { bootstrap = \"true\", fence = \"true\", promote = \"true\", follow = \"true\" }",
            ),
        ];
        lines.extend(
            optional
                .into_iter()
                .filter(|(applies, _)| *applies)
                .map(|(_, line)| line.to_owned()),
        );
        lines
    }

    /// The specification, or `None` if the CLI would reject the file.
    pub fn spec(&self) -> Option<Spec> {
        let definition = spec::parse(&self.toml(), spec::Syntax::Toml).ok()?;
        Some(spec::to_machine(&definition.spec).with_defaults())
    }
}
