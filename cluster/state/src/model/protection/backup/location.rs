//! Where a backup repository is, and the secrets that give access to it.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ApiErrorKind, Reason, Secret, SecretKey, SecretValue};

const TEXT_BYTES_MAX: usize = 1024;

const BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// An S3 access key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct S3Credentials {
    /// The id of the key.
    pub access_key_id: String,
    /// The secret of the key.
    pub secret_access_key: String,
}

impl std::fmt::Debug for S3Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(secret)")
    }
}

impl SecretValue for S3Credentials {
    const PURPOSE: &'static str = "S3 access key";
}

/// The encryption key of a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BackupKey(pub SecretKey);

impl SecretValue for BackupKey {
    const PURPOSE: &'static str = "backup key";
}

/// How to access a backup repository. The API never returns the credentials or the key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupLocation {
    /// `s3://BUCKET/PREFIX`, or `file:///DIRECTORY` for a directory that all nodes share.
    pub url: String,
    /// The URL of the S3 server; by default that of AWS.
    pub endpoint: Option<String>,
    /// The region of the bucket; by default `us-east-1`.
    pub region: Option<String>,
    /// The access key, which S3 requires.
    #[schema(value_type = Option<S3Credentials>)]
    pub credentials: Option<Secret<S3Credentials>>,
    /// The encryption key, as 64 hexadecimal digits.
    #[schema(value_type = Option<String>)]
    pub key: Option<Secret<BackupKey>>,
    /// The bandwidth limit of each job, at least 64 KiB/s.
    pub bytes_per_second: Option<u64>,
    /// Accept backups of encrypted groups although the repository has no encryption key. Without a value, a repository that
    /// was added before keeps its setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_plaintext: Option<bool>,
    /// Never delete anything in the repository. The cluster sets this itself for an access key that cannot delete. Without a
    /// value, a repository that was added before keeps its setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub append_only: Option<bool>,
}

/// Returns true if `text` has a valid length, and only letters, digits and `punctuation`.
fn consists_of(text: &str, punctuation: &str) -> bool {
    (1..=TEXT_BYTES_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

impl BackupLocation {
    /// Returns true if nothing may be deleted in the repository.
    pub fn is_append_only(&self) -> bool {
        self.append_only == Some(true)
    }

    /// Returns the encryption key, if there is one.
    ///
    /// # Errors
    /// If it has not been [revealed](BackupLocation::revealed).
    pub fn plain_key(&self) -> Result<Option<&SecretKey>, Reason> {
        Ok(self.key.as_ref().map(Secret::supplied).transpose()?.map(|key| &key.0))
    }

    /// Validates the fields. An error never quotes one, because it may contain a misplaced secret.
    pub fn check(&self) -> Result<(), Reason> {
        let require = |holds: bool, rule: &str| match holds {
            true => Ok(()),
            false => Err(Reason::new(ApiErrorKind::Invalid, rule)),
        };
        let is_printable =
            |text: &str| (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
        require(
            self.bytes_per_second.is_none_or(|rate| rate >= BYTES_PER_SECOND_MIN),
            "the bandwidth must be at least 64 KiB/s",
        )?;
        if self.url.strip_prefix("file:///").is_some_and(is_printable) {
            let is_plain = self.endpoint.is_none() && self.region.is_none() && self.credentials.is_none();
            return require(is_plain, "a directory has no endpoint, region or credentials");
        }
        let is_bucket = |name: &str| consists_of(name, "._-/") && !name.starts_with(['/', '.']);
        require(
            self.url.strip_prefix("s3://").is_some_and(is_bucket),
            "the URL must look like s3://BUCKET/PREFIX or file:///DIRECTORY",
        )?;
        let is_server = |url: &str| {
            url.strip_prefix("https://")
                .or(url.strip_prefix("http://"))
                .is_some_and(|it| consists_of(it, "._-/:[]"))
        };
        require(
            self.endpoint.as_deref().is_none_or(is_server),
            "the endpoint must look like https://HOST:PORT",
        )?;
        require(self.region.as_deref().is_none_or(|it| consists_of(it, "_-")), "the region is invalid")?;
        let is_key =
            |it: &S3Credentials| is_printable(&it.access_key_id) && is_printable(&it.secret_access_key);
        require(
            self.credentials.as_ref().is_some_and(|it| it.plain().is_none_or(is_key)),
            "S3 needs an access key; the command line reads AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        )
    }
}
