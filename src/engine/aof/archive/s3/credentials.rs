//! Resolves credentials, region and endpoint from the configuration, environment, profile or metadata service, in that
//! order.
//!
//! Called once when a store is made. The environment and the files are arguments, so that tests can supply their own.

use super::config::{S3Config, S3Keys, check_endpoint};
use super::profile::{self, Profile, ProfileError};
use crate::base::logging;
use crate::base::{Error, Result};
use object_store::Certificate;
use object_store::aws::AmazonS3ConfigKey as Key;
use std::io;
use std::path::{Path, PathBuf};

/// Injectable access to environment variables and configuration files.
pub(super) struct ConfigSources<'a> {
    /// Returns an environment variable.
    pub(super) variable: &'a dyn Fn(&str) -> Option<String>,
    /// Reads a file.
    pub(super) read: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
}

/// The resolved credentials, region and endpoint.
#[derive(Debug)]
pub(super) struct Access {
    /// Static credentials. If `None`, the client obtains them from a web identity or metadata service.
    pub(super) keys: Option<S3Keys>,
    /// Client settings that locate the web identity or metadata service. They contain no secrets.
    pub(super) service: Vec<(Key, String)>,
    /// Where the credentials came from, for logging.
    pub(super) origin: String,
    /// The region, if a source has one.
    pub(super) region: Option<String>,
    /// The endpoint URL, if one is configured.
    pub(super) endpoint: Option<String>,
    /// CA certificates to trust in addition to the system's.
    pub(super) roots: Vec<Certificate>,
}

/// Environment variables that configure a web identity or metadata service.
const SERVICES: &[(&str, Key)] = &[
    ("AWS_WEB_IDENTITY_TOKEN_FILE", Key::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", Key::RoleArn),
    ("AWS_ROLE_SESSION_NAME", Key::RoleSessionName),
    ("AWS_ENDPOINT_URL_STS", Key::StsEndpoint),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", Key::ContainerCredentialsRelativeUri),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", Key::ContainerCredentialsFullUri),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", Key::ContainerAuthorizationTokenFile),
    ("AWS_METADATA_ENDPOINT", Key::MetadataEndpoint),
];

/// Resolves the credentials, region and endpoint.
///
/// # Errors
/// Fails if a key pair is incomplete, a named profile is missing or unusable, a file is unreadable, or the endpoint is
/// invalid.
pub(super) fn find(config: &S3Config, sources: &ConfigSources<'_>) -> Result<Access> {
    let variable = |name: &str| (sources.variable)(name).filter(|value| !value.is_empty());
    let mut access = Access {
        keys: None,
        service: Vec::new(),
        origin: "the metadata service".into(),
        region: config.region.clone().or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION")),
        endpoint: config.endpoint.clone(),
        roots: variable("AWS_CA_BUNDLE").map(|path| read_ca_bundle(&path, sources)).unwrap_or_default(),
    };

    if let Some(keys) = &config.keys {
        access.keys = Some(keys.clone());
        access.origin = "the configuration".into();
    } else if config.profile.is_none() {
        environment_keys(&mut access, &variable)?;
    }

    let has_credentials = access.keys.is_some() || access.origin == WEB_IDENTITY;
    let named =
        if config.profile.is_none() && !has_credentials { variable("AWS_PROFILE") } else { config.profile.clone() };
    let profile = find_profile(named.as_deref(), has_credentials, sources, &variable)?;
    if !has_credentials && let Some(keys) = profile.keys {
        access.keys = Some(keys);
        access.origin = format!("the profile {}", named.as_deref().unwrap_or("default"));
    }

    let endpoints = [access.endpoint, variable("AWS_ENDPOINT_URL_S3"), variable("AWS_ENDPOINT_URL"), profile.endpoint];
    access.endpoint = endpoints.into_iter().flatten().next();
    if access.endpoint.is_none()
        && let Some(services) = profile.missing_services
    {
        let what =
            format_args!("the profile refers to services {services:?}, and there is no section [services {services}]");
        return Err(Error::invalid_argument(what));
    }

    access.region = access.region.or(profile.region);
    if let Some(endpoint) = &access.endpoint {
        check_endpoint(endpoint, config.allow_http)?;
    }
    if access.keys.is_none() {
        let service = SERVICES.iter().filter_map(|(name, key)| Some((*key, variable(name)?)));
        access.service = service.collect();
    }
    Ok(access)
}

/// Reads a PEM file. An unusable one is only a warning, because the system's certificates may be sufficient.
fn read_ca_bundle(path: &str, sources: &ConfigSources<'_>) -> Vec<Certificate> {
    let parse = |pem: Vec<u8>| {
        Certificate::from_pem_bundle(pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem)).map_err(io::Error::other)
    };
    let error = match (sources.read)(Path::new(path)).and_then(parse) {
        Ok(roots) if !roots.is_empty() => return roots,
        Ok(_) => io::Error::other("the file contains no certificate"),
        Err(error) => error,
    };
    logging::warn!(path, %error, "ignoring AWS_CA_BUNDLE; set it to a readable PEM file with CA certificates");
    Vec::new()
}

const WEB_IDENTITY: &str = "a web identity";

/// Reads the keys from the environment.
fn environment_keys(access: &mut Access, variable: &dyn Fn(&str) -> Option<String>) -> Result<()> {
    let missing = |name: &str, other: &str| {
        Err(Error::invalid_argument(format_args!("{name} is not set in the environment, but {other} is")))
    };
    match (variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY")) {
        (Some(id), Some(secret)) => {
            access.keys = Some(S3Keys::new(id, secret, variable("AWS_SESSION_TOKEN")));
            access.origin = "the environment".into();
        }
        (None, Some(_)) => return missing("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
        (Some(_), None) => return missing("AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID"),
        (None, None) if variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() && variable("AWS_ROLE_ARN").is_some() => {
            access.origin = WEB_IDENTITY.into();
        }
        (None, None) => {}
    }
    Ok(())
}

/// Reads the profile `named`, which must exist and have keys, or otherwise the default one, which may be missing.
fn find_profile(
    named: Option<&str>,
    has_credentials: bool,
    sources: &ConfigSources<'_>,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Profile> {
    let home = variable("HOME").map(PathBuf::from);
    let path = |name: &str, default: &str| match variable(name) {
        Some(path) => Some(PathBuf::from(path)),
        None => home.as_ref().map(|home| home.join(default)),
    };
    let credentials = path("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials");
    let config = path("AWS_CONFIG_FILE", ".aws/config");
    let found = profile::find(
        &read_text(credentials.as_deref(), named.is_some(), sources)?,
        &read_text(config.as_deref(), named.is_some(), sources)?,
        named.unwrap_or("default"),
    );
    let profile_error = |error: ProfileError| {
        let show = |path: &Option<PathBuf>| path.as_ref().map_or("none".into(), |path| path.display().to_string());
        let name = named.unwrap_or("default");
        let credentials = show(&credentials);
        let config = show(&config);
        Error::invalid_argument(format_args!("profile {name:?} of {credentials} and {config} {error}"))
    };

    match found {
        Ok(profile) if named.is_none() || profile.keys.is_some() => Ok(profile),
        Ok(_) => Err(profile_error(ProfileError::Half { missing: "aws_access_key_id" })),
        // The default profile may be missing; it only matters if there are no keys yet.
        Err(ProfileError::Unknown) if named.is_none() => Ok(Profile::default()),
        Err(_) if named.is_none() && has_credentials => Ok(Profile::default()),
        Err(error) => Err(profile_error(error)),
    }
}

/// Reads a profile file. A missing file is treated as empty, as is an unreadable one unless a profile was requested.
fn read_text(path: Option<&Path>, named: bool, sources: &ConfigSources<'_>) -> Result<String> {
    let Some(path) = path else { return Ok(String::new()) };
    match (sources.read)(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound || !named => Ok(String::new()),
        Err(error) => Err(Error::read(path, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::config::S3ConfigBuilder;
    use super::*;

    const FILE: &str = "[default]\naws_access_key_id = AKD\naws_secret_access_key = secret-d\nregion = eu-west-1\n\
                        [work]\naws_access_key_id = AKW\naws_secret_access_key = secret-w\nendpoint_url = https://w\n\
                        [half]\naws_secret_access_key = secret-h\n[empty]\nregion = x\n";

    fn search(config: S3ConfigBuilder, variables: &[(&str, &str)], files: &[(&str, &str)]) -> Result<Access> {
        let pick = |from: &[(&str, &str)], name: &str| {
            from.iter().find(|(known, _)| *known == name).map(|(_, value)| value.to_string())
        };
        let read = |path: &Path| match path.to_str().unwrap() {
            "/locked" => Err(io::ErrorKind::PermissionDenied.into()),
            path => pick(files, path).map(String::into_bytes).ok_or(io::ErrorKind::NotFound.into()),
        };
        find(&config.build()?, &ConfigSources { variable: &|name| pick(variables, name), read: &read })
    }

    fn base() -> S3ConfigBuilder {
        S3Config::builder("bucket")
    }

    const HOME: (&str, &str) = ("HOME", "/h");
    const FILES: &[(&str, &str)] = &[("/h/.aws/credentials", FILE), ("/other", FILE)];
    const ENV_KEYS: [(&str, &str); 3] =
        [("AWS_ACCESS_KEY_ID", "AKE"), ("AWS_SECRET_ACCESS_KEY", "secret-e"), ("AWS_SESSION_TOKEN", "token")];

    #[test]
    fn configuration_then_environment_then_profile_then_service() {
        let all = [ENV_KEYS.as_slice(), &[HOME]].concat();
        let configured = S3Keys::new("AKC", "secret-c", None);
        let found = search(base().keys(configured.clone()), &all, FILES).unwrap();
        assert_eq!((found.keys, found.origin.as_str()), (Some(configured), "the configuration"));
        let found = search(base(), &all, FILES).unwrap();
        assert_eq!(found.keys, Some(S3Keys::new("AKE", "secret-e", Some("token".into()))));
        assert_eq!(found.region.as_deref(), Some("eu-west-1"), "the default profile fills in what is missing");
        let found = search(base().profile("work"), &all, FILES).unwrap();
        assert_eq!(found.keys, Some(S3Keys::new("AKW", "secret-w", None)), "an explicit profile wins");
        assert_eq!(found.endpoint.as_deref(), Some("https://w"));
        let found = search(base(), &[HOME], FILES).unwrap();
        assert_eq!((found.keys.is_some(), found.origin.as_str()), (true, "the profile default"));
        let found = search(base(), &[HOME, ("AWS_PROFILE", "work")], FILES).unwrap();
        assert_eq!(found.origin, "the profile work");
        let found = search(base(), &[("AWS_SHARED_CREDENTIALS_FILE", "/other")], FILES).unwrap();
        assert_eq!(found.origin, "the profile default");
        let found = search(base(), &[("AWS_METADATA_ENDPOINT", "http://m")], FILES).unwrap();
        assert_eq!((found.keys, found.service), (None, vec![(Key::MetadataEndpoint, "http://m".into())]));
        let identity = [HOME, ("AWS_WEB_IDENTITY_TOKEN_FILE", "/t"), ("AWS_ROLE_ARN", "arn")];
        let found = search(base(), &identity, FILES).unwrap();
        assert_eq!((found.keys, found.service.len(), found.origin.as_str()), (None, 2, WEB_IDENTITY));
    }

    #[test]
    fn region_and_endpoint_follow_the_precedence_order() {
        let variables = [
            ("AWS_REGION", "r1"),
            ("AWS_DEFAULT_REGION", "r2"),
            ("AWS_ENDPOINT_URL", "https://e2"),
            ("AWS_ENDPOINT_URL_S3", "https://e1"),
        ];
        let found = search(base(), &variables, &[]).unwrap();
        assert_eq!((found.region.as_deref(), found.endpoint.as_deref()), (Some("r1"), Some("https://e1")));
        let found = search(base(), &variables[1..3], &[]).unwrap();
        assert_eq!((found.region.as_deref(), found.endpoint.as_deref()), (Some("r2"), Some("https://e2")));
        let found = search(base().region("r0").endpoint("https://e0"), &variables, &[]).unwrap();
        assert_eq!((found.region.as_deref(), found.endpoint.as_deref()), (Some("r0"), Some("https://e0")));
        assert!(search(base(), &[("AWS_ENDPOINT_URL", "http://plain")], &[]).is_err(), "needs allow_http as well");
    }

    #[test]
    fn the_ca_bundle_adds_every_certificate() {
        let roots = |files| search(base(), &[("AWS_CA_BUNDLE", "/ca")], files).unwrap().roots.len();
        let pem = "-----BEGIN CERTIFICATE-----\r\nMAA=\r\n-----END CERTIFICATE-----\r\n";
        let bundle = format!("\u{feff}{pem}# intermediate\n{pem}");
        let files = [("/ca", bundle.as_str())];
        assert_eq!([roots(&files[..]), roots(&[("/ca", "not PEM")]), roots(&[])], [2, 0, 0]);
    }

    #[test]
    fn an_explicitly_named_source_must_exist() {
        let error_message = |config: S3ConfigBuilder, variables: &[(&str, &str)]| {
            let error = search(config, variables, FILES).unwrap_err();
            assert!(!format!("{error} {error:?}").contains("secret-"), "{error}");
            error.to_string()
        };
        assert!(error_message(base(), &ENV_KEYS[..1]).contains("AWS_SECRET_ACCESS_KEY is not set"));
        assert!(error_message(base(), &ENV_KEYS[1..]).contains("AWS_ACCESS_KEY_ID is not set"));
        assert!(error_message(base().profile("nobody"), &[HOME]).contains("\"nobody\" of /h/.aws/credentials"));
        assert!(error_message(base().profile("half"), &[HOME]).contains("has no aws_access_key_id"));
        assert!(error_message(base().profile("empty"), &[HOME]).contains("has no aws_access_key_id"));
        let locked = [("AWS_SHARED_CREDENTIALS_FILE", "/locked")];
        assert!(error_message(base().profile("work"), &locked).contains("cannot read /locked"));
        assert!(search(base(), &locked, FILES).unwrap().keys.is_none(), "the default profile is optional");
    }
}
