//! Decides whether a profile applies.
//!
//! Builds without `aws-config` don't read profiles. Wherever they may find credentials, every client has to use the
//! same store as they do. They reject a URL with `?profile=`, so that profile always applies.
//!
//! The decision involves no request, so a server that is down can't change the store.

use lock_core::Result;

use crate::config::{
    Profile, Target,
    amazon::Partition,
    environment::Environment,
    settings::{Settings, Source},
};

pub(crate) struct Choice {
    pub(crate) settings: Settings,
    /// The settings for the same bucket without the profile, in case the profile is outdated.
    pub(crate) fallback: Option<Settings>,
    /// Why the profile is ignored.
    pub(crate) objection: Option<String>,
}

impl Choice {
    pub(crate) fn new(target: &Target, environment: Environment) -> Result<Self> {
        let only = |settings: Settings| Self { settings, fallback: None, objection: None };
        let plain = Settings { target: target.clone(), environment, profile: None };
        plain.location()?;
        if target.skips_profiles() {
            return Ok(only(plain));
        }
        let with_profile = Profile::select(&plain).and_then(|profile| {
            let settings = Settings { profile, ..plain.clone() };
            settings.location().map(|_| settings)
        });
        let may_have_credentials = plain.source() != Source::Instance || plain.metadata_endpoint().is_some();
        if target.profile.is_some() || !may_have_credentials {
            return with_profile.map(only);
        }
        let objection: String = match with_profile {
            Ok(settings) if settings.has_same_store(&plain) => {
                return Ok(Self {
                    fallback: settings.can_fall_back_to(&plain).then_some(plain),
                    ..only(settings)
                });
            }
            Ok(settings) => format!(
                "it would move the locks from Amazon S3 to {}; to use it, add ?profile={} to the URL of every client",
                settings.location()?,
                plain.profile_name().unwrap_or("default")
            ),
            Err(error) => error.to_string(),
        };
        Ok(Self { objection: Some(objection), ..only(plain) })
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        let ignored =
            self.settings.ignored().into_iter().map(|text| format!("ignoring an S3 setting: {text}"));
        self.objection.iter().map(|text| format!("ignoring the AWS profile: {text}")).chain(ignored)
    }
}

impl Settings {
    fn has_same_store(&self, other: &Self) -> bool {
        let partition = |settings: &Self| settings.region().ok().map(|region| Partition::of(&region));
        let endpoint: Option<String> = self.endpoint().ok().flatten();
        endpoint == other.endpoint().ok().flatten()
            && (endpoint.is_some() || partition(self) == partition(other))
    }

    /// Returns whether `plain` connects differently, without giving up FIPS or an identity that the user has named.
    fn can_fall_back_to(&self, plain: &Self) -> bool {
        let route =
            |it: &Self| (it.region().ok(), it.bucket_url().ok(), it.metadata_endpoint().map(str::to_owned));
        if self.is_fips() != plain.is_fips() {
            false
        } else if self.source() == plain.source() {
            route(self) != route(plain)
        } else {
            self.profile_name().is_none()
        }
    }
}
