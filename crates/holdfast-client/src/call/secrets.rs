//! The methods for `holdfast.v1.Secrets`. Their writes take no session.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, v1};
use std::collections::BTreeMap;

type Stub = v1::secrets_client::SecretsClient<PinnedChannel>;

impl Client {
    /// Stores a new version of a secret, unless `value` equals the current one. Idempotent.
    ///
    /// # Errors
    ///
    /// `Invalid` for an invalid name, or a value that is empty or over 64 KiB; `NotFound` if the namespace
    /// does not exist; `Refused` if the controller has no keyring.
    pub async fn set_secret(&self, namespace: &str, name: &str, value: Vec<u8>) -> Result<v1::Secret, Error> {
        let message = v1::SetSecretRequest {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            value,
        };
        read!(self, "Secrets.Set", set, message)
    }

    /// Lists a namespace's secrets, without their values. Read-only.
    ///
    /// # Errors
    ///
    /// `NotFound` if the namespace does not exist.
    pub async fn secrets(&self, namespace: &str) -> Result<Vec<v1::Secret>, Error> {
        let message = v1::ListSecretsRequest {
            namespace: namespace.to_owned(),
        };
        Ok(read!(self, "Secrets.List", list, message)?.secrets)
    }

    /// Deletes all versions of a secret. Not idempotent: a retry can report `NotFound`.
    ///
    /// # Errors
    ///
    /// `NotFound` if it does not exist; `Refused` while a service refers to it.
    pub async fn delete_secret(&self, namespace: &str, name: &str) -> Result<(), Error> {
        let message = v1::DeleteSecretRequest {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        read!(self, "Secrets.Delete", delete, message).map(drop)
    }

    /// Encrypts all secrets with the first key of the controller's keyring, to finish a key rotation. Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` if the controller has no keyring, or lacks a key that is still in use.
    pub async fn reencrypt_secrets(&self) -> Result<v1::ReencryptSecretsResponse, Error> {
        read!(
            self,
            "Secrets.Reencrypt",
            reencrypt,
            v1::ReencryptSecretsRequest {}
        )
    }

    /// For agents: returns the values of the secrets that one instance refers to, by name. Read-only.
    ///
    /// # Errors
    ///
    /// `Denied` unless the instance is assigned to the caller's host.
    pub async fn resolve_secrets(
        &self,
        request: v1::ResolveSecretsRequest,
    ) -> Result<BTreeMap<String, Vec<u8>>, Error> {
        Ok(read!(self, "Secrets.Resolve", resolve, request)?.values)
    }
}
