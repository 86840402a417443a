//! Reads the credentials for an image's registry from a secret.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use bollard::auth::DockerCredentials;
use serde::Deserialize;

/// The registry of an image that names none, and the other names under which `docker login` records it.
const DEFAULT_REGISTRY: [&str; 3] = ["docker.io", "index.docker.io", "registry-1.docker.io"];

/// Docker's `config.json`.
#[derive(Deserialize)]
struct ConfigFile {
    auths: BTreeMap<String, DockerCredentials>,
}

/// Returns the host and port of an image's registry.
fn registry(image: &str) -> &str {
    match image.split_once('/') {
        Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => first,
        _ => DEFAULT_REGISTRY[0],
    }
}

fn is_same_registry(key: &str, registry: &str) -> bool {
    let key = key.split_once("://").map_or(key, |(_, rest)| rest);
    let key = key.split_once('/').map_or(key, |(host, _)| host);
    key == registry || (DEFAULT_REGISTRY.contains(&key) && DEFAULT_REGISTRY.contains(&registry))
}

fn login(text: &str) -> Option<DockerCredentials> {
    let (user, password) = text.split_once(':')?;
    Some(DockerCredentials {
        username: Some(user.to_owned()),
        password: Some(password.to_owned()),
        ..DockerCredentials::default()
    })
}

/// Parses `USER:PASSWORD` or a `config.json`. An error quotes nothing of the secret.
pub fn credentials(image: &str, secret: &[u8]) -> Result<Option<DockerCredentials>, String> {
    const EXPECTED: &str = "the registry secret must be USER:PASSWORD, or a Docker config.json with `auths`";
    if secret.is_empty() {
        return Ok(None);
    }
    let text = str::from_utf8(secret)
        .map_err(|_| EXPECTED)?
        .trim_end_matches(['\r', '\n']);
    let registry = registry(image);
    let found = if text.trim_start().starts_with('{') {
        let file: ConfigFile = serde_json::from_str(text).map_err(|_| EXPECTED)?;
        let entry = file
            .auths
            .into_iter()
            .find(|(key, _)| is_same_registry(key, registry));
        let (_, entry) = entry.ok_or_else(|| format!("the registry secret has no entry for {registry}"))?;
        let decoded = entry
            .auth
            .as_ref()
            .and_then(|auth| String::from_utf8(STANDARD.decode(auth).ok()?).ok());
        match decoded.as_deref().and_then(login) {
            Some(login) => DockerCredentials {
                identitytoken: entry.identitytoken,
                ..login
            },
            None => entry,
        }
    } else {
        login(text).ok_or(EXPECTED)?
    };
    Ok(Some(DockerCredentials {
        serveraddress: Some(registry.to_owned()),
        ..found
    }))
}

/// bollard encodes credentials in standard base64. The engine reads the URL-safe alphabet, and pulls anonymously if that fails.
pub fn with_url_safe_credentials<B>(mut request: hyper::Request<B>) -> hyper::Request<B> {
    if let Some(value) = request.headers_mut().get_mut("x-registry-auth")
        && let Ok(json) = STANDARD.decode(&*value)
    {
        *value = URL_SAFE
            .encode(json)
            .parse()
            .expect("base64 is valid in a header");
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_reach_the_engine_in_its_alphabet() {
        let json = r#"{"password":"~~~???>>>"}"#;
        let request = hyper::Request::builder().header("X-Registry-Auth", STANDARD.encode(json));
        let request = with_url_safe_credentials(request.body(()).unwrap());
        assert_eq!(
            URL_SAFE.decode(&request.headers()["X-Registry-Auth"]).unwrap(),
            json.as_bytes()
        );
    }

    fn user(image: &str, secret: &str) -> Result<(String, String), String> {
        let found = credentials(image, secret.as_bytes())?.expect("the secret is not empty");
        Ok((
            found.username.unwrap_or_default(),
            found.password.unwrap_or_default(),
        ))
    }

    #[test]
    fn only_the_entry_of_the_images_registry_is_used() {
        let file = r#"{"auths": {"https://index.docker.io/v1/": {"auth": "YTpiOmM="}, "r.example:5000": {"username": "u", "password": "p"}}}"#;
        assert_eq!(user("team/web:1", file), Ok(("a".into(), "b:c".into())));
        assert_eq!(user("r.example:5000/web", file), Ok(("u".into(), "p".into())));
        assert_eq!(
            user("r.example/web", file),
            Err("the registry secret has no entry for r.example".into())
        );
    }

    #[test]
    fn a_password_may_have_colons_and_is_never_quoted() {
        assert_eq!(user("web", "me:a:b\n"), Ok(("me".into(), "a:b".into())));
        for invalid in ["hunter2", "{\"auths\": \"hunter2\"}"] {
            assert!(!user("web", invalid).expect_err(invalid).contains("hunter2"));
        }
    }
}
