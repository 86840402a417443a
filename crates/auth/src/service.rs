//! The `holdfast.v1.Access` gRPC service. The gate has already authorized each call.

mod changes;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use machine::record::meta::service_of;
use node::request;
use node::rpc::RpcResult;
use proto::v1;
use tonic::{Request, Response, Status};

pub use self::changes::check_name;
use crate::Now;
use crate::call::current;
use crate::grants::{Grants, Requirement};
use crate::permission::{Permission, Resource, Verb, namespace_or_default};
use crate::policy::{builtin_bindings, builtin_roles};
use crate::principal::{Bearer, PrincipalKind, TOKEN_PREFIX};
use crate::records::{Binding, Changes, Class, RateLimit, Role, Token};

/// The lifetime of a token whose request specifies none: 30 days, in milliseconds.
const DEFAULT_TOKEN_TTL_MS: u64 = 30 * 24 * 60 * 60 * 1000;

/// Implements `holdfast.v1.Access`.
pub(crate) struct AccessService;

async fn change(decide: impl Fn(&Grants) -> Result<Changes, Status>) -> RpcResult<v1::AccessResponse> {
    let (revision, ()) = current()?.update(|grants| Ok((decide(grants)?, ()))).await?;
    Ok(Response::new(v1::AccessResponse { revision }))
}

/// Returns the id of a new token, and the token.
pub(crate) fn generate_token(env: &env::Env, prefix: &str) -> (String, String) {
    // The process's generator is ChaCha, seeded by the operating system.
    let random = [(); 4].map(|()| env.rng.next_u64().to_le_bytes()).concat();
    let id = format!("{:016x}", env.rng.next_u64());
    let token = format!("{prefix}{id}_{}", BASE64_URL_SAFE_NO_PAD.encode(random));
    (id, token)
}

fn stored_binding(request: Request<v1::RoleBinding>) -> Binding {
    let binding = request.into_inner();
    Binding {
        subject: binding.subject,
        role: binding.role,
        namespace: binding.namespace,
        is_explicit: true,
        token_id: String::new(),
    }
}

fn api_binding(binding: &Binding) -> v1::RoleBinding {
    v1::RoleBinding {
        subject: binding.subject.clone(),
        role: binding.role.clone(),
        namespace: binding.namespace.clone(),
        builtin: builtin_bindings().any(|builtin| builtin == *binding),
        token_id: binding.token_id.clone(),
    }
}

fn api_role(name: &str, role: &Role) -> v1::AccessRole {
    let rules = role.rules.iter().cloned().map(|rule| v1::AccessRule {
        verbs: rule.verbs,
        resources: rule.resources,
        namespaces: rule.namespaces,
        names: rule.names,
    });
    v1::AccessRole {
        name: name.to_owned(),
        rules: rules.collect(),
        builtin: builtin_roles().contains_key(name),
    }
}

fn api_token(id: &str, token: &Token) -> v1::ServiceToken {
    v1::ServiceToken {
        id: id.to_owned(),
        name: token.name.clone(),
        created_wall_ms: token.created_wall_ms,
        expires_wall_ms: token.expires_wall_ms,
        created_by: token.created_by.clone(),
    }
}

fn requested_permission(request: &v1::CanIRequest) -> Result<Permission, Status> {
    let verb =
        Verb::parse(&request.verb).ok_or_else(|| changes::unknown("verb", &request.verb, Verb::NAMES))?;
    let resource = Resource::parse(&request.resource);
    let resource =
        resource.ok_or_else(|| changes::unknown("resource", &request.resource, Resource::NAMES))?;
    Ok(match request.name.as_str() {
        _ if !resource.is_namespaced() => Permission::everywhere(verb, resource),
        name if name.is_empty() || !resource.is_named() => {
            Permission::within(verb, resource, &request.namespace)
        }
        name => Permission::on(verb, resource, &request.namespace, name),
    })
}

#[tonic::async_trait]
impl v1::access_server::Access for AccessService {
    async fn who_am_i(&self, _: Request<v1::WhoAmIRequest>) -> RpcResult<v1::WhoAmIResponse> {
        let call = current()?;
        call.authorizer().store().catch_up().await;
        let credential_id = match (&call.arrival.bearer, &call.arrival.client.certificate) {
            (Some(Bearer::Service { id, .. }), _) => id.as_str(),
            (None, Some(certificate)) => &certificate.serial,
            _ => "",
        };
        let described = call.check(|grants| {
            let principal = grants.principal.clone()?;
            // A controller is an administrator without a binding in the policy.
            let implied = (principal.kind == PrincipalKind::Controller).then(|| v1::RoleBinding {
                subject: principal.subject.to_string(),
                role: "admin".to_owned(),
                namespace: String::new(),
                builtin: true,
                token_id: String::new(),
            });
            let bound = grants.policy.bindings_of(&principal).map(api_binding);
            Ok(v1::WhoAmIResponse {
                bindings: implied.into_iter().chain(bound).collect(),
                principal: principal.subject.to_string(),
                groups: principal.groups,
                expires_wall_ms: principal.expires_wall_ms,
                credential_id: credential_id.to_owned(),
                enforced: grants.enforced,
            })
        });
        described.await.map(Response::new)
    }

    async fn can_i(&self, request: Request<v1::CanIRequest>) -> RpcResult<v1::CanIResponse> {
        let call = current()?;
        let permission = requested_permission(request.get_ref())?;
        call.authorizer().store().catch_up().await;
        let grants = call.grants().map_err(|denial| denial.status())?;
        let denial = grants.check(&Requirement::Permission(permission.clone())).err();
        let mut namespaces = Vec::new();
        if denial.is_some() && permission.namespace.as_deref() == Some("*") {
            let core = call.authorizer().store().core();
            let spaces = core.key_spaces(|space| service_of(&space.name).is_none());
            namespaces.extend(spaces.iter().map(|space| space.name.to_string()));
            namespaces.retain(|namespace| {
                let within = Permission {
                    namespace: Some(namespace.clone()),
                    ..permission.clone()
                };
                grants.check(&Requirement::Permission(within)).is_ok()
            });
            namespaces.sort();
        }
        Ok(Response::new(v1::CanIResponse {
            allowed: denial.is_none(),
            reason: denial.map(|denial| denial.to_string()).unwrap_or_default(),
            namespaces,
        }))
    }

    async fn get_policy(&self, _: Request<v1::GetAccessPolicyRequest>) -> RpcResult<v1::AccessPolicy> {
        let call = current()?;
        let store = call.authorizer().store();
        let policy = store.sync().await?;
        let mut roles: Vec<_> = policy
            .roles
            .iter()
            .map(|(name, role)| api_role(name, role))
            .collect();
        roles.sort_by_key(|role| !role.builtin);
        let now_ms = store.core().raft().time_ms();
        let live = policy
            .tokens
            .values()
            .filter(|token| token.expires_wall_ms > now_ms);
        let bindings = policy.bindings.values().chain(live.map(|token| &token.roles));
        let mut bindings: Vec<_> = bindings.flatten().map(api_binding).collect();
        bindings.sort_by_key(|binding| (!binding.builtin, binding.subject.clone()));
        let rate_limits = policy.rate_limits.iter().filter_map(|(id, limit)| {
            Some(v1::RateLimit {
                namespace: store.core().key_space_by_id(*id)?.name.to_string(),
                requests_per_second: limit.requests_per_second,
                burst: limit.burst,
            })
        });
        Ok(Response::new(v1::AccessPolicy {
            revision: policy.revision,
            enabled: policy.enabled,
            enforced: policy.enabled || store.config().required,
            roles,
            bindings,
            tokens: policy
                .tokens
                .iter()
                .map(|(id, token)| api_token(id, token))
                .collect(),
            revoked: policy.revoked.iter().cloned().collect(),
            rate_limits: rate_limits.collect(),
        }))
    }

    async fn set_enabled(
        &self,
        request: Request<v1::SetAccessEnabledRequest>,
    ) -> RpcResult<v1::AccessResponse> {
        change(|grants| changes::set_enabled(grants, request.get_ref().enabled)).await
    }

    async fn put_role(&self, request: Request<v1::AccessRole>) -> RpcResult<v1::AccessResponse> {
        change(|_| changes::put_role(request.get_ref())).await
    }

    async fn delete_role(
        &self,
        request: Request<v1::DeleteAccessRoleRequest>,
    ) -> RpcResult<v1::AccessResponse> {
        let now_ms = current()?.authorizer().store().core().raft().time_ms();
        change(|grants| changes::delete_role(&grants.policy, &request.get_ref().name, now_ms)).await
    }

    async fn bind(&self, request: Request<v1::RoleBinding>) -> RpcResult<v1::AccessResponse> {
        let binding = stored_binding(request);
        change(|grants| changes::bind(&grants.policy, &binding)).await
    }

    async fn unbind(&self, request: Request<v1::RoleBinding>) -> RpcResult<v1::AccessResponse> {
        let binding = stored_binding(request);
        change(|grants| changes::unbind(&grants.policy, &binding)).await
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> RpcResult<v1::CreateTokenResponse> {
        let call = current()?;
        let request = request.into_inner();
        let core = call.authorizer().store().core();
        let (id, secret) = generate_token(core.env(), TOKEN_PREFIX);
        let now = Now::of(core);
        let ttl_ms = request.ttl_ms;
        let token = Token {
            name: request.name.clone(),
            hash: blake3::hash(secret.as_bytes()).as_bytes().to_vec(),
            created_wall_ms: now.ms,
            expires_wall_ms: now
                .ms
                .saturating_add(if ttl_ms == 0 { DEFAULT_TOKEN_TTL_MS } else { ttl_ms }),
            created_by: request::principal(),
            roles: Vec::new(),
        };
        change(|grants| changes::create_token(&grants.policy, &request, &id, &token, now)).await?;
        let token = Some(api_token(&id, &token));
        Ok(Response::new(v1::CreateTokenResponse { token, secret }))
    }

    async fn revoke_token(&self, request: Request<v1::RevokeTokenRequest>) -> RpcResult<v1::AccessResponse> {
        change(|grants| changes::revoke_token(&grants.policy, &request.get_ref().token)).await
    }

    async fn set_revoked(&self, request: Request<v1::SetRevokedRequest>) -> RpcResult<v1::AccessResponse> {
        let request = request.into_inner();
        let subject = changes::revocation_subject(&request)?;
        if request.revoked {
            crate::certificates::check_revocation(current()?.authorizer().store().core(), &subject).await?;
        }
        change(|_| Ok(changes::set_revoked(&subject, request.revoked))).await
    }

    async fn set_rate_limit(&self, request: Request<v1::RateLimit>) -> RpcResult<v1::AccessResponse> {
        let call = current()?;
        let request = request.into_inner();
        let name = namespace_or_default(&request.namespace);
        let rate = request.requests_per_second;
        check_name("namespace", name)?;
        let space = call.authorizer().store().core().find_key_space(name).await?;
        let key = || Class::RateLimit.key(space.id.0, "");
        let limit = RateLimit {
            requests_per_second: rate,
            burst: if request.burst == 0 { rate } else { request.burst },
        };
        change(|_| match rate {
            0 => Ok(Changes::default().with_delete(key())),
            _ => Ok(Changes::default().with_put(key(), &limit)),
        })
        .await
    }
}
