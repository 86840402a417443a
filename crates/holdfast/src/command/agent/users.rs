//! The flags that say which users an agent's instances run as.

use crate::context::Context;
use crate::failure::{Failure, Result};
use node::exposure::is_loopback;

const ROOT: &str = "root";

#[derive(clap::Args, Debug)]
pub struct UserArgs {
    /// Run services that name no `user` as this one, give namespaces other than `default` users of their own, and refuse
    /// privileged users; root allows all. An agent that runs as root needs it, unless its cluster is on loopback and has no
    /// credentials [default: the agent's user]
    #[arg(long, env = "HOLDFAST_AGENT_INSTANCE_USER", value_name = "USER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    instance_user: Option<String>,
    /// A user that services of any namespace may name, even a privileged one; root, like --docker, allows all; may be repeated
    #[arg(long = "allow-user", requires = "instance_user", value_name = "USER")]
    allowed_users: Vec<String>,
}

/// Whether the cluster is one that a person runs on their own machine, such as that of `holdfast dev`.
fn is_personal(connection: &Context) -> bool {
    let has_credentials =
        connection.cert.is_some() || connection.token.is_some() || connection.token_file.is_some();
    let mut addresses = connection
        .endpoints
        .iter()
        .filter_map(|endpoint| endpoint.rsplit("://").next());
    !has_credentials && addresses.all(is_loopback)
}

impl UserArgs {
    /// Applies the flags to this process. Fails if it would run other people's services as root by default.
    pub(super) fn enforce(self, connection: &Context, runs_processes: bool, has_docker: bool) -> Result {
        let Some(default) = self.instance_user else {
            if runs_processes && rustix::process::geteuid().is_root() && !is_personal(connection) {
                return Err(Failure::usage(
                    "this agent runs as root, so anyone who may apply a service would be root on this host",
                )
                .with_hint(
                    "name an unprivileged user with --instance-user USER, or pass --instance-user root",
                ));
            }
            return Ok(());
        };
        if default == ROOT {
            return Ok(());
        }
        let mut allowed = self.allowed_users;
        // A container can have root's access to the host anyway, and its files belong to any user.
        if has_docker {
            allowed.push(ROOT.to_owned());
        }
        agent::UserRestriction { default, allowed }
            .enforce()
            .map_err(|error| Failure::usage(format!("--instance-user: {error}")))
    }
}
