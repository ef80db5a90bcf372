//! Describes when a lock that is no longer renewed becomes free, which depends on the backend.

use std::time::Duration;

use super::text::format_rounded;
use crate::linux::settings::Settings;

/// The slower kind is the greater one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Expiry {
    /// The server frees the key when the lease expires.
    Automatic,
    /// Kubernetes and S3 expire nothing. The next client takes the key over after it has waited for one TTL.
    Takeover,
}

impl Expiry {
    /// `display_url` is the canonical form of the URL.
    pub(crate) fn of(display_url: &str) -> Self {
        match display_url.split_once(':') {
            Some(("kube" | "s3", _)) => Self::Takeover,
            _ => Self::Automatic,
        }
    }

    /// Returns the text that follows "will be free". `remaining` is the rest of the lease, if it is known.
    pub(crate) fn when_free(self, remaining: Option<Duration>) -> String {
        match (self, remaining) {
            (Self::Automatic, Some(remaining)) => format!("within {}", format_rounded(remaining)),
            (Self::Automatic, None) => "within one TTL".to_owned(),
            (Self::Takeover, _) => {
                "when its holder releases it, or after another client has waited for it for one TTL"
                    .to_owned()
            }
        }
    }

    /// Returns what happens to a lock that this process won't release. The text follows "it".
    pub(crate) fn without_release(settings: &Settings) -> String {
        let ttl = settings.ttl;
        match settings.sides().map(|side| Self::of(&side.display_url)).fold(Self::Automatic, Ord::max) {
            Self::Automatic => format!("will expire within {ttl:?}"),
            Self::Takeover => format!("stays locked until another client has waited for it for {ttl:?}"),
        }
    }
}
