//! A profile of the AWS CLI, as `aws-config` parses it.

use aws_config::profile::{ProfileFileLoadError, ProfileSet};
use aws_runtime::env_config::{
    file::{EnvConfigFileKind, EnvConfigFiles},
    property::PropertiesKey,
};
use futures_util::FutureExt;
use lock_core::{__private::is_wrapping, Result};

use crate::config::{environment::Environment, files::File, invalid_settings, settings::Settings};

/// The name of a profile, and the contents of the files. It doesn't implement `Debug`, because it contains secrets.
#[derive(Clone)]
pub(crate) struct Profile {
    pub(crate) name: String,
    pub(crate) files: EnvConfigFiles,
    pub(crate) has_key_in_credentials_file: bool,
    sections: ProfileSet,
}

impl Profile {
    /// Returns the profile that the URL or the environment selects, or the default profile, which may be empty.
    pub(super) fn select(settings: &Settings) -> Result<Option<Self>> {
        Self::load(&settings.environment, settings.profile_name()).map(Some)
    }

    /// Reads the profile `selected`, which must exist, or else the default profile.
    pub(crate) fn load(environment: &Environment, selected: Option<&str>) -> Result<Self> {
        let name: &str = selected.unwrap_or("default");
        let [config, credentials] = File::read_both(environment)?;
        let combine = |config: &str| {
            EnvConfigFiles::builder()
                .with_contents(EnvConfigFileKind::Config, config)
                .with_contents(EnvConfigFileKind::Credentials, &credentials.text)
                .build()
        };
        let stored: ProfileSet = parse(&combine("")).map_err(|problem| credentials.error(&problem))?;
        let files: EnvConfigFiles = combine(&config.text);
        let sections: ProfileSet = parse(&files).map_err(|problem| config.error(&problem))?;
        if selected.is_some() && sections.get_profile(name).is_none() {
            return Err(invalid_settings(&format!(
                "the AWS profile {name:?} does not exist; add [profile {name}] to {}, or [{name}] to {}",
                config.path.display(),
                credentials.path.display()
            )));
        }
        let has_key_in_credentials_file =
            stored.get_profile(name).is_some_and(|it| it.get("aws_access_key_id").is_some());
        let profile = Self { name: name.to_owned(), files, has_key_in_credentials_file, sections };
        let mut headers = config.text.lines().filter_map(|line| line.strip_prefix('[')?.split_once(']'));
        if let Some(services) = profile.get("services")
            && !headers.any(|(header, _)| header.split_whitespace().eq(["services", services]))
        {
            return Err(config.error(&format!("[services {services}] of the profile {name:?} is missing")));
        }
        Ok(profile)
    }

    pub(crate) fn sso_region(&self) -> Option<&str> {
        let session = self.get("sso_session").and_then(|name| self.sections.sso_session(name));
        session.and_then(|session| session.get("sso_region")).or(self.get("sso_region"))
    }

    /// Returns a setting with any quotes around it.
    pub(crate) fn raw(&self, key: &str) -> Option<&str> {
        self.sections.get_profile(&self.name)?.get(key).filter(|value| !value.is_empty())
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.raw(key).map(|value| value.trim_matches(is_wrapping)).filter(|value| !value.is_empty())
    }

    /// Returns the `endpoint_url` of `service` in the profile's `services` section.
    pub(super) fn service_endpoint(&self, service: &str) -> Option<&str> {
        let key = PropertiesKey::builder()
            .section_key("services")
            .section_name(self.get("services")?)
            .property_name(service)
            .sub_property_name("endpoint_url");
        self.sections.other_sections().get(&key.build().ok()?).map(|url| url.trim_matches(is_wrapping))
    }
}

fn parse(files: &EnvConfigFiles) -> Result<ProfileSet, String> {
    match aws_config::profile::load(&Default::default(), &Default::default(), files, None).now_or_never() {
        Some(Ok(sections)) => Ok(sections),
        // The message has the number of the line, but not its text.
        Some(Err(ProfileFileLoadError::ParseError { 0: error, .. })) => {
            Err(error.to_string().split_whitespace().collect::<Vec<_>>().join(" "))
        }
        _ => Err("aws-config cannot parse it".to_owned()),
    }
}
