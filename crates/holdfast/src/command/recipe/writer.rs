//! The client of `holdfast recipe test`. It runs the recipe's script, and remembers which writes were acknowledged.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use holdfast_client::{Client, ServiceName, v1};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

/// Time limit for one run of the script. The outcome of a write that exceeds it is unknown.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const NO_PRIMARY: &str = "there is no primary";

/// Writes distinct keys to the primary of one component's first shard, or to those of all its shards.
pub struct Writer {
    cluster: Client,
    script: PathBuf,
    component: String,
    /// Name of the port that clients use.
    port: String,
    environment: BTreeMap<String, String>,
    /// The variables that get the password.
    secret_variables: Vec<String>,
    password: RefCell<String>,
    last_key: Cell<u64>,
    pub uses_all_shards: bool,
    pub is_paused: Cell<bool>,
    pub acknowledged: RefCell<BTreeSet<u64>>,
    pub last_error: RefCell<String>,
}

impl Writer {
    /// Prepares to run `script` with the variables of `component`, whose secrets all have the value `password`.
    pub fn new(cluster: Client, script: PathBuf, component: &v1::Component, password: &str) -> Writer {
        let launch = component
            .spec
            .clone()
            .unwrap_or_default()
            .launch
            .unwrap_or_default();
        Writer {
            cluster,
            script,
            component: component.name.clone(),
            port: launch
                .ports
                .first()
                .map(|port| port.name.clone())
                .unwrap_or_default(),
            environment: launch.environment,
            secret_variables: launch.secrets.into_iter().map(|secret| secret.variable).collect(),
            password: RefCell::new(password.to_owned()),
            last_key: Cell::new(0),
            uses_all_shards: false,
            is_paused: Cell::new(true),
            acknowledged: RefCell::default(),
            last_error: RefCell::default(),
        }
    }

    pub fn set_password(&self, password: &str) {
        self.password.replace(password.to_owned());
    }

    /// The groups that it writes to.
    async fn groups(&self, service: &ServiceName) -> Result<Vec<v1::GroupInfo>, String> {
        let topology = self.cluster.topology(service).await;
        let mut groups = topology.map_err(|error| error.to_string())?;
        groups
            .retain(|group| group.component == self.component && (self.uses_all_shards || group.shard == 0));
        if groups.is_empty() {
            return Err(NO_PRIMARY.to_owned());
        }
        Ok(groups)
    }

    /// The members of the first group that have a role, the primary first. Fails if there is no primary.
    pub async fn members(&self, service: &ServiceName) -> Result<Vec<v1::MemberInfo>, String> {
        members_of(self.groups(service).await?.remove(0))
    }

    fn command(&self, member: &v1::MemberInfo, arguments: &[&str]) -> Result<Command, String> {
        let address = member
            .instance
            .as_ref()
            .and_then(|instance| instance.addresses.get(&self.port));
        let (host, port) = address
            .and_then(|address| address.rsplit_once(':'))
            .ok_or("the member has no address")?;
        let password = self.password.borrow();
        let mut command = Command::new("sh");
        command
            .arg(&self.script)
            .args(arguments)
            .envs(&self.environment)
            .envs(self.secret_variables.iter().map(|name| (name, &*password)))
            .env("HOST", host)
            .env("PORT", port)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        Ok(command)
    }

    /// Opens a session on a member, which holds its locks until the result is dropped. The script prints a line once it has them.
    pub async fn hold(&self, member: &v1::MemberInfo) -> Result<Child, String> {
        let mut command = self.command(member, &["hold"])?;
        let spawned = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut child = spawned.map_err(|error| format!("cannot run sh: {error}"))?;
        let output = child.stdout.as_mut().ok_or("the client has no output")?;
        match timeout(CALL_TIMEOUT, output.read_u8()).await {
            Ok(Ok(_)) => Ok(child),
            _ => Err(format!("the client's `hold` printed nothing on {}", member.name)),
        }
    }

    /// Runs the script against a member, and returns its output.
    pub async fn call(&self, member: &v1::MemberInfo, arguments: &[&str]) -> Result<String, String> {
        let output = timeout(CALL_TIMEOUT, self.command(member, arguments)?.output()).await;
        let output = output
            .map_err(|_| "the client timed out")?
            .map_err(|error| format!("cannot run sh: {error}"))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Err(format!(
            "the client failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ))
    }

    /// Writes a new key to a member, and returns the key if the write was acknowledged.
    pub async fn write(&self, member: &v1::MemberInfo) -> Result<u64, String> {
        let key = self.last_key.replace(self.last_key.get() + 1) + 1;
        self.call(member, &["write", &key.to_string()]).await.map(|_| key)
    }

    /// Writes a new key to the first shard that accepts it, and begins with another shard each time.
    async fn write_to_a_primary(&self, service: &ServiceName) -> Result<u64, String> {
        let mut groups = self.groups(service).await?;
        let first = self.acknowledged.borrow().len() % groups.len();
        groups.rotate_left(first);
        let mut result = Err(NO_PRIMARY.to_owned());
        for members in groups.into_iter().flat_map(members_of) {
            result = self.write(&members[0]).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Keeps writing. Never returns.
    pub async fn run(&self, service: &ServiceName) {
        loop {
            sleep(WRITE_INTERVAL).await;
            if self.is_paused.get() {
                continue;
            }
            match self.write_to_a_primary(service).await {
                Ok(key) => drop(self.acknowledged.borrow_mut().insert(key)),
                Err(error) => drop(self.last_error.replace(error)),
            }
        }
    }

    /// The `keys` that no primary of `service` has.
    pub async fn missing(
        &self,
        service: &ServiceName,
        keys: &BTreeSet<u64>,
    ) -> Result<BTreeSet<u64>, String> {
        let mut present: BTreeSet<u64> = BTreeSet::new();
        for group in self.groups(service).await? {
            let output = self.call(&members_of(group)?[0], &["read"]).await?;
            present.extend(output.split_whitespace().flat_map(str::parse::<u64>));
        }
        Ok(keys - &present)
    }
}

/// See [`Writer::members`].
fn members_of(group: v1::GroupInfo) -> Result<Vec<v1::MemberInfo>, String> {
    let mut members = group.members;
    let role = |member: &v1::MemberInfo| {
        let instance = member.instance.as_ref();
        instance.map(|instance| instance.role.clone()).unwrap_or_default()
    };
    members.retain(|member| !role(member).is_empty());
    members.sort_by_key(role);
    match members.first() {
        Some(first) if role(first) == "primary" => Ok(members),
        _ => Err(NO_PRIMARY.to_owned()),
    }
}
