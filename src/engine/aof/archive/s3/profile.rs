//! Reads keys, region and endpoint from the files `~/.aws/credentials` and `~/.aws/config`.
//!
//! Called by [`credentials`](super::credentials) with the text of both files. The parser reads the sections `[name]` of
//! the first file, and `[default]` and `[profile name]` of the second. Lines have the form `key = value`; comments
//! begin with `#` or `;` at the start of a line or after a space. Indented lines belong to the key above them and are
//! skipped, with one exception: the address of S3 in the section `[services name]` of a profile, which is `s3 =`, and
//! below it `endpoint_url = ...`. Repeated sections are merged, and of a repeated key the last value is used. The
//! credentials file has priority over the other.
//!
//! Some profiles describe how to obtain keys (roles, processes, single sign-on). These are not supported and cause an
//! error, so that no other keys are used by mistake.

use super::config::S3Keys;
use std::fmt;

/// The settings from an AWS profile.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Profile {
    /// Access key, secret key and session token.
    pub(super) keys: Option<S3Keys>,
    /// The region.
    pub(super) region: Option<String>,
    /// The endpoint URL. An S3-specific endpoint takes precedence over the general one.
    pub(super) endpoint: Option<String>,
    /// The name of the services section that the profile refers to, if that section is missing.
    pub(super) missing_services: Option<String>,
}

/// Why a profile is unusable. These errors never quote the files, which contain secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProfileError {
    /// Neither file has a section with that name.
    Unknown,
    /// One of the two keys is missing.
    Half { missing: &'static str },
    /// The profile obtains its keys in an unsupported way.
    Indirect { by: &'static str },
}

impl fmt::Display for ProfileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProfileError::Unknown => f.write_str("is in neither file"),
            ProfileError::Half { missing } => write!(f, "has no {missing}"),
            ProfileError::Indirect { by } => {
                write!(
                    f,
                    "obtains its keys by {by}, which is not supported; export them with `aws configure \
             export-credentials`"
                )
            }
        }
    }
}

const INDIRECT: &[&str] =
    &["role_arn", "credential_process", "sso_session", "sso_start_url", "web_identity_token_file"];

/// Reads profile `name`, merging its settings from both files.
pub(super) fn find(credentials: &str, config: &str, name: &str) -> Result<Profile, ProfileError> {
    let in_config = |section: &str| match section.strip_prefix("profile") {
        Some(rest) if rest.starts_with([' ', '\t']) => rest.trim() == name,
        _ => section == "default" && name == "default",
    };
    let mut lines = section_lines(config, in_config);
    lines.extend(section_lines(credentials, |section| section == name));
    let named = has_section(config, in_config) || has_section(credentials, |section| section == name);
    if !named {
        return Err(ProfileError::Unknown);
    }

    let value = |key: &str| lines.iter().rev().find(|(k, v)| *k == key && !v.is_empty()).map(|(_, v)| v.to_string());
    let keys = match (value("aws_access_key_id"), value("aws_secret_access_key")) {
        (Some(id), Some(secret)) => Some(S3Keys::new(id, secret, value("aws_session_token"))),
        (None, None) => match INDIRECT.iter().find(|key| value(key).is_some()) {
            Some(by) => return Err(ProfileError::Indirect { by }),
            None => None,
        },
        (None, Some(_)) => return Err(ProfileError::Half { missing: "aws_access_key_id" }),
        (Some(_), None) => return Err(ProfileError::Half { missing: "aws_secret_access_key" }),
    };

    let services = value("services");
    let is_services_section = |section: &str| match section.strip_prefix("services") {
        Some(rest) if rest.starts_with([' ', '\t']) => Some(rest.trim()) == services.as_deref(),
        _ => false,
    };
    let service_endpoint =
        services.as_ref().and_then(|_| nested_value(config, is_services_section, "s3", "endpoint_url"));
    let endpoint = value("endpoint_url_s3").or(service_endpoint).or_else(|| value("endpoint_url"));
    let missing_services =
        if services.is_some() && !has_section(config, is_services_section) { services.clone() } else { None };
    Ok(Profile { keys, region: value("region"), endpoint, missing_services })
}

/// Returns the name of the section that `line` opens.
fn section_of(line: &str) -> Option<&str> {
    let name = without_comment(line).strip_prefix('[')?.strip_suffix(']')?;
    Some(name.trim())
}

fn has_section(text: &str, wanted: impl Fn(&str) -> bool) -> bool {
    text.lines().filter_map(section_of).any(wanted)
}

/// Returns the key-value pairs from the matching sections, in file order.
fn section_lines(text: &str, wanted: impl Fn(&str) -> bool) -> Vec<(&str, &str)> {
    let mut inside = false;
    let mut found = Vec::new();
    for line in text.lines() {
        if let Some(name) = section_of(line) {
            inside = wanted(name);
        } else if inside
            && !line.starts_with([' ', '\t', '#', ';'])
            && let Some((key, value)) = line.split_once('=')
        {
            found.push((key.trim(), without_comment(value)));
        }
    }
    found
}

/// Returns the value of `key` where it is nested under `parent` in a matching section.
fn nested_value(text: &str, wanted: impl Fn(&str) -> bool, parent: &str, key: &str) -> Option<String> {
    let mut inside = false;
    let mut in_parent = false;
    let mut found = None;
    for line in text.lines() {
        if let Some(name) = section_of(line) {
            inside = wanted(name);
            in_parent = false;
        } else if inside && let Some((name, value)) = line.split_once('=') {
            if !line.starts_with([' ', '\t']) {
                in_parent = name.trim() == parent;
            } else if in_parent && name.trim() == key {
                found = Some(without_comment(value).to_string());
            }
        }
    }
    found.filter(|value| !value.is_empty())
}

/// Removes a comment and trims the rest.
fn without_comment(text: &str) -> &str {
    let comment = text.match_indices(['#', ';']).find(|(at, _)| *at == 0 || text[..*at].ends_with([' ', '\t']));
    text[..comment.map_or(text.len(), |(at, _)| at)].trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREDENTIALS: &str = "\
# keys
[default]
aws_access_key_id = AKDEFAULT
aws_secret_access_key = a/b+c=#d ; of the default

[work]
aws_access_key_id=AKWORK
aws_secret_access_key=SKWORK
aws_session_token=TOKEN==
region = eu-west-9
[half]
aws_access_key_id = AKHALF
";
    const CONFIG: &str = "\
[default]
region = eu-central-1
s3 =
  endpoint_url = http://indented
[profile work]  ; with a comment
region = eu-west-1
endpoint_url = https://all.example
[profile\tplain]
region = us-west-2
[work]
region = not-a-profile-section
[profile role]
role_arn = arn:aws:iam::1:role/x
source_profile = default
[profile own]
region = r
services = own ; of this company
endpoint_url = https://all.example
[services own]
dynamodb =
  endpoint_url = https://tables.example
s3 =
  addressing_style = path
  endpoint_url = https://s3.example # here
[profile lost]
services = nowhere
[profile half2]
aws_secret_access_key = SK
";

    #[test]
    fn credentials_and_config_files_are_merged() {
        let profile = find(CREDENTIALS, CONFIG, "default").unwrap();
        assert_eq!(profile.keys, Some(S3Keys::new("AKDEFAULT", "a/b+c=#d", None)));
        assert_eq!(profile.region.as_deref(), Some("eu-central-1"));
        assert_eq!(profile.endpoint, None, "an indented line belongs to the key above it");
        let profile = find(CREDENTIALS, CONFIG, "work").unwrap();
        assert_eq!(profile.keys, Some(S3Keys::new("AKWORK", "SKWORK", Some("TOKEN==".into()))));
        assert_eq!(profile.region.as_deref(), Some("eu-west-9"), "the credentials file goes first");
        assert_eq!(profile.endpoint.as_deref(), Some("https://all.example"));
    }

    #[test]
    fn profile_without_keys_has_a_region() {
        let profile = find("", CONFIG, "plain").unwrap();
        assert_eq!(profile, Profile { region: Some("us-west-2".into()), ..Profile::default() });
    }

    #[test]
    fn the_endpoint_comes_from_the_profiles_services_section() {
        let profile = find("", CONFIG, "own").unwrap();
        assert_eq!(profile.endpoint.as_deref(), Some("https://s3.example"));
        assert_eq!(profile.missing_services, None);
        assert_eq!(find("", CONFIG, "lost").unwrap().missing_services.as_deref(), Some("nowhere"));
    }

    #[test]
    fn an_unusable_profile_reports_why() {
        assert_eq!(find(CREDENTIALS, CONFIG, "nobody"), Err(ProfileError::Unknown));
        assert_eq!(find("", "", "default"), Err(ProfileError::Unknown));
        assert_eq!(find(CREDENTIALS, "", "half"), Err(ProfileError::Half { missing: "aws_secret_access_key" }));
        assert_eq!(find("", CONFIG, "half2"), Err(ProfileError::Half { missing: "aws_access_key_id" }));
        assert_eq!(find("", CONFIG, "role"), Err(ProfileError::Indirect { by: "role_arn" }));
        let message = ProfileError::Indirect { by: "role_arn" }.to_string();
        assert!(message.contains("role_arn") && message.contains("export-credentials"));
    }

    #[test]
    fn malformed_text_is_skipped() {
        let odd = "no section = x\n[\n]\n[]\n[unclosed\n=\n[x]\n==\n = v\naws_access_key_id\n\u{feff}é=ü\r\n";
        assert_eq!(find(odd, odd, "x"), Ok(Profile::default()));
        assert_eq!(find(odd, odd, "unclosed"), Err(ProfileError::Unknown));
        let windows = "[a]\r\naws_access_key_id = 1\r\naws_secret_access_key = 2\r\n";
        assert_eq!(find(windows, "", "a").unwrap().keys, Some(S3Keys::new("1", "2", None)));
    }
}
