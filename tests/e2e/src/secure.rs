//! A cluster with mutual TLS, a keyring and access control, and the credentials of its callers.
//!
//! ```ignore
//! let cluster = secure::start(3, &[]).await?;
//! let admin = cluster.admin().client(&cluster)?;
//! let alice = cluster.user_with_role("alice", "viewer", "shop").await?;
//! alice.client(&cluster)?.who_am_i().await?;
//! alice.cli(&cluster, 0)?.check("status", 0, &[])?;
//! ```
//!
//! The methods of [`Cluster`], [`crate::native::client`] and [`Daemon`] act as the administrator.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use holdfast_client::{Client, Credentials, Options, v1};
use holdfast_tls::{Tls, TlsFiles};
use hyper_util::rt::TokioIo;
use pki::{Authority, Kind, Validity};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::transport::{Channel, Endpoint, Uri};
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt};

use crate::Cluster;
use crate::cli::Cli;
use crate::daemon::Daemon;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A connection that generated gRPC clients can use. It neither retries nor fails over.
pub type Connection = BoxCloneSyncService<Request<Body>, Response<Body>, BoxError>;

/// What a caller presents. The default is anonymous plaintext.
#[derive(Clone, Default)]
pub struct Identity {
    /// The CA, and the caller's certificate if it has one.
    pub tls: Option<TlsFiles>,
    /// A file that holds its service token.
    pub token_file: Option<PathBuf>,
}

impl Identity {
    /// The global flags of the CLI, an agent or a load balancer.
    pub fn flags(&self) -> Vec<String> {
        let tls = self.tls.clone().unwrap_or_default();
        let paths = [tls.ca, tls.cert, tls.key, self.token_file.clone()];
        let flags = ["--cacert", "--cert", "--key", "--token-file"]
            .into_iter()
            .zip(paths);
        let given = flags.filter_map(|(flag, path)| Some([flag.to_owned(), path?.display().to_string()]));
        given.flatten().collect()
    }

    /// The settings of the native client.
    pub fn credentials(&self) -> Credentials {
        let mut credentials = Credentials::default();
        credentials.tls = self.tls.clone();
        credentials.token_file = self.token_file.clone();
        credentials
    }

    /// A native client with the endpoints of all controllers. [`Client::kv`] makes an etcd client of it.
    pub fn client(&self, cluster: &Cluster) -> Result<Client> {
        self.connect(cluster.endpoints())
    }

    /// A native client that uses only one controller.
    pub fn client_at(&self, cluster: &Cluster, position: usize) -> Result<Client> {
        self.connect(vec![cluster.nodes[position].client.clone()])
    }

    fn connect(&self, endpoints: Vec<String>) -> Result<Client> {
        let options = Options {
            timeout: TIMEOUT,
            ..Options::default()
        };
        Ok(Client::with_credentials(endpoints, options, self.credentials())?)
    }

    /// The CLI, bound to one controller.
    pub fn cli(&self, cluster: &Cluster, position: usize) -> Result<Cli> {
        Ok(Cli::new(&cluster.nodes[position].client)?.with_flags(self.flags()))
    }

    /// A connection to one controller that sends the caller's token and `metadata` with each request.
    pub async fn connection(
        &self,
        cluster: &Cluster,
        position: usize,
        metadata: &[(&'static str, &str)],
    ) -> Result<Connection> {
        let mut headers = HeaderMap::new();
        if let Some(path) = &self.token_file {
            headers.insert(
                "authorization",
                format!("Bearer {}", std::fs::read_to_string(path)?).parse()?,
            );
        }
        for (name, value) in metadata {
            headers.insert(*name, value.parse()?);
        }
        let channel = self.channel(&cluster.nodes[position].client).await?;
        let channel = channel.map_request(move |mut request: Request<Body>| {
            request.headers_mut().extend(headers.clone());
            request
        });
        Ok(BoxCloneSyncService::new(channel.map_err(BoxError::from)))
    }

    /// An etcd client for a namespace, on one [`Connection`].
    pub async fn etcd(
        &self,
        cluster: &Cluster,
        position: usize,
        namespace: &str,
    ) -> Result<etcd_client::Client> {
        let connection = self
            .connection(cluster, position, &[("holdfast-namespace", namespace)])
            .await?;
        Ok(etcd_client::Client::from_channel(etcd_client::Channel::Custom(connection), None).await?)
    }

    /// A connection to `host:port` with the caller's certificate. It sends no token and retries no request.
    #[expect(clippy::disallowed_methods, reason = "the test is a client of the real port")]
    pub async fn channel(&self, address: &str) -> Result<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(TIMEOUT);
        let Some(files) = self.tls.clone() else {
            return Ok(endpoint.connect().await?);
        };
        let tls = Tls::load(files)?;
        let address = address.to_owned();
        let connect = tower::service_fn(move |uri: Uri| {
            let tls = tls.clone();
            let address = address.clone();
            async move {
                let stream = tokio::net::TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                tls.connect(uri.host().unwrap_or_default(), stream)
                    .await
                    .map(TokioIo::new)
            }
        });
        Ok(endpoint.connect_with_connector(connect).await?)
    }
}

/// Starts controllers that require TLS and authorization, with one data partition. `settings` are `KEY=VALUE` and
/// override those of the harness, as `auth.required=false` does.
pub async fn start(nodes: u16, settings: &[&str]) -> Result<Cluster> {
    prepare(Cluster::empty(None)?, settings)?
        .bootstrap(nodes, 1)
        .await
}

/// Gives a cluster without controllers a CA, a keyring and an administrator, and configures its future controllers.
pub fn prepare(mut cluster: Cluster, settings: &[&str]) -> Result<Cluster> {
    let dir = cluster.tls_dir();
    Authority::generate(Validity::from_now(pki::CA_LIFETIME))?.write(&dir)?;
    std::fs::write(cluster.keyring(), keyring::Keyring::generate_line())?;
    cluster.issue(Kind::Controller, "controller", &[])?;
    cluster.identity = cluster.issue(Kind::User, "admin", &[pki::ADMINS])?;
    let path = |key: &str, path: &Path| format!("{key}={}", path.display());
    cluster.settings.extend([
        path("tls.ca", &dir.join("ca.crt")),
        path("tls.cert", &dir.join("controller.crt")),
        path("tls.key", &dir.join("controller.key")),
        path("auth.keyring", &cluster.keyring()),
        "auth.required=true".to_owned(),
    ]);
    cluster
        .settings
        .extend(settings.iter().copied().map(str::to_owned));
    Ok(cluster)
}

impl Cluster {
    /// The directory of `ca.crt`, `ca.key`, and each `NAME.crt` and `NAME.key`, including `admin` and `controller`.
    pub fn tls_dir(&self) -> PathBuf {
        self.dir.path().join("tls")
    }

    /// The controllers' keyring file.
    pub fn keyring(&self) -> PathBuf {
        self.dir.path().join("keyring")
    }

    /// The user `admin`. In a plaintext cluster, it has no credentials.
    pub fn admin(&self) -> &Identity {
        &self.identity
    }

    /// A caller that trusts the CA and has no credentials.
    pub fn anonymous(&self) -> Identity {
        let tls = TlsFiles {
            ca: Some(self.tls_dir().join("ca.crt")),
            ..TlsFiles::default()
        };
        Identity {
            tls: self.identity.tls.as_ref().map(|_| tls),
            token_file: None,
        }
    }

    /// Issues or replaces the certificate `NAME.crt`. That of a controller or a server is valid for loopback and
    /// for the cluster's simulated hosts.
    pub fn issue(&self, kind: Kind, name: &str, groups: &[&str]) -> Result<Identity> {
        let dir = self.tls_dir();
        let simulated = self
            .network
            .iter()
            .flat_map(|network| (1..10).map(|host| network.address(host)));
        let simulated: Vec<String> = simulated.collect();
        let hosts: Vec<&str> = simulated
            .iter()
            .map(String::as_str)
            .chain(["127.0.0.1", "localhost"])
            .collect();
        let issued =
            Authority::load(&dir)?.issue(kind, name, &hosts, groups, Validity::from_now(pki::LIFETIME))?;
        let (cert, key) = issued.replace(&dir, name)?;
        let tls = TlsFiles {
            ca: Some(dir.join("ca.crt")),
            cert: Some(cert),
            key: Some(key),
        };
        Ok(Identity {
            tls: Some(tls),
            token_file: None,
        })
    }

    /// Issues the certificate of a user without a role.
    pub fn user(&self, name: &str) -> Result<Identity> {
        self.issue(Kind::User, name, &[])
    }

    /// Issues a user's certificate and binds a role to it. An empty `namespace` means the whole cluster.
    pub async fn user_with_role(&self, name: &str, role: &str, namespace: &str) -> Result<Identity> {
        let binding = binding(&format!("user:{name}"), role, namespace);
        self.admin().client(self)?.bind(binding).await?;
        self.user(name)
    }

    /// Creates a service token with a role. An empty `namespace` means the whole cluster.
    pub async fn token(&self, name: &str, role: &str, namespace: &str) -> Result<Identity> {
        let request = v1::CreateTokenRequest {
            name: name.to_owned(),
            role: role.to_owned(),
            namespace: namespace.to_owned(),
            ttl_ms: 0,
        };
        let created = self.admin().client(self)?.create_token(request).await?;
        let path = self.dir.path().join(format!("{name}.token"));
        std::fs::write(&path, created.secret).context("failed to write the token")?;
        Ok(Identity {
            token_file: Some(path),
            ..self.anonymous()
        })
    }

    /// Starts the agent of a host, with a certificate of its own.
    pub fn agent(&self, name: &str, zone: &str) -> Result<Daemon> {
        Daemon::agent_as(self, &self.issue(Kind::Agent, name, &[])?, name, zone)
    }
}

/// A binding of a role to a subject such as `user:alice`.
pub fn binding(subject: &str, role: &str, namespace: &str) -> v1::RoleBinding {
    v1::RoleBinding {
        subject: subject.to_owned(),
        role: role.to_owned(),
        namespace: namespace.to_owned(),
        ..v1::RoleBinding::default()
    }
}
