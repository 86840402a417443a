//! The names that controllers, agents and load balancers share for the certificates of instances. See
//! docs/design/workload-tls.md.

/// PostgreSQL's protocol, in which the client asks for TLS first.
pub const POSTGRES: &str = "postgres";
/// The protocol of MariaDB and MySQL, in which the client asks for TLS after the server's greeting.
pub const MYSQL: &str = "mysql";
/// Redis's protocol, which begins with the handshake.
pub const REDIS: &str = "redis";
/// The values of `tls` with which instances get certificates.
pub const PROTOCOLS: [&str; 3] = [POSTGRES, MYSQL, REDIS];
/// The value of `tls` that declines them.
pub const OFF: &str = "off";
/// The value of `tls` for a program that cannot encrypt. A cluster with TLS refuses it.
pub const UNSUPPORTED: &str = "unsupported";

/// The name under which an instance's certificate and key travel with its secrets. No stored secret has a colon in its name.
pub const IDENTITY_SECRET: &str = "tls:identity";
/// The same for the CA's certificate.
pub const CA_SECRET: &str = "tls:ca";

/// For how long a certificate stays valid after its lifetime, in milliseconds. A database must go on serving while no
/// controller can renew it.
pub const OUTAGE_GRACE_MS: u64 = 365 * 86_400_000;
