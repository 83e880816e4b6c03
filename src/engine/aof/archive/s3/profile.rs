//! Reads keys, region and endpoint from the files `~/.aws/credentials` and `~/.aws/config`.
//!
//! The profile `name` is the section `[name]` of the first file, and `[default]` or `[profile name]` of the second. The
//! credentials file has priority. S3's address may be nested under `s3` in the profile's `[services name]` section.
//!
//! Some profiles describe how to obtain keys (roles, processes, single sign-on). These are not supported and cause an
//! error, so that no other keys are used by mistake.

use super::config::S3Keys;
use configparser::ini::Ini;
use std::collections::HashMap;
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
    /// One of the files is not in INI syntax.
    Malformed { file: &'static str },
    /// One of the two keys is missing.
    Half { missing: &'static str },
    /// The profile obtains its keys in an unsupported way.
    Indirect { by: &'static str },
}

impl fmt::Display for ProfileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProfileError::Unknown => f.write_str("is in neither file"),
            ProfileError::Malformed { file } => write!(f, "cannot be read, because the {file} file is not valid INI"),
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
    let credentials = Sections::parse(credentials).ok_or(ProfileError::Malformed { file: "credentials" })?;
    let config = Sections::parse(config).ok_or(ProfileError::Malformed { file: "config" })?;
    let bare = if name == "default" { config.get(name) } else { None };
    let sections = [credentials.get(name), config.get(&format!("profile {name}")), bare];
    if sections.iter().all(Option::is_none) {
        return Err(ProfileError::Unknown);
    }

    let value = |key: &str| sections.iter().find_map(|section| value_of((*section)?, key));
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
    let listed = services.as_ref().and_then(|name| config.get(&format!("services {name}")));
    let service_endpoint = listed.and_then(|listed| {
        let nested = Sections::parse(listed.get("s3")?.as_ref()?)?;
        value_of(nested.get(NO_SECTION)?, "endpoint_url")
    });
    let endpoint = value("endpoint_url_s3").or(service_endpoint).or_else(|| value("endpoint_url"));
    let missing_services = if listed.is_none() { services } else { None };
    Ok(Profile { keys, region: value("region"), endpoint, missing_services })
}

/// The name under which the parser files the keys that precede all sections.
const NO_SECTION: &str = "";

type Section = HashMap<String, Option<String>>;

struct Sections(HashMap<String, Section>);

impl Sections {
    fn parse(text: &str) -> Option<Sections> {
        let mut ini = Ini::new_cs();
        ini.set_default_section(NO_SECTION);
        ini.set_multiline(true);
        // A secret may contain these characters.
        ini.set_inline_comment_symbols(Some(&[]));
        ini.read(text.trim_start_matches('\u{feff}').to_owned()).ok().map(Sections)
    }

    fn get(&self, name: &str) -> Option<&Section> {
        let (_, section) = self.0.iter().find(|(known, _)| known.split_whitespace().eq(name.split_whitespace()))?;
        Some(section)
    }
}

/// Returns the first word of a value, because a comment may follow it.
fn value_of(section: &Section, key: &str) -> Option<String> {
    section.get(key)?.as_ref()?.split_whitespace().next().map(str::to_owned)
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
    fn files_are_read_as_saved_or_refused() {
        assert_eq!(find("[unclosed\n", "", "x"), Err(ProfileError::Malformed { file: "credentials" }));
        let windows = "\u{feff}[a]\r\naws_access_key_id = 1\r\naws_secret_access_key = 2\r\n";
        assert_eq!(find(windows, "", "a").unwrap().keys, Some(S3Keys::new("1", "2", None)));
    }
}
