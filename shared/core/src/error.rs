//! The errors that a failed invocation returns.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::ClusterName;
use crate::tags::CLUSTER;

/// An error of a function.
///
/// The message says in one or two sentences what is wrong and what to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
#[error("{message}")]
pub struct Error {
    /// What went wrong. Lambda returns its name as `errorType`.
    pub kind: ErrorKind,
    /// Lambda returns it as `errorMessage`.
    pub message: String,
    /// Whether the same may succeed later, for example after throttling.
    pub is_transient: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum ErrorKind {
    /// The event has an unknown field, or a value that isn't accepted.
    InvalidEvent,
    /// An environment variable has a value that isn't accepted.
    InvalidSetting,
    /// The account has no etcd volume or snapshot of that cluster in this Region.
    ClusterNotFound,
    NoBackup,
    /// The newest backup belongs to another Kubernetes cluster than earlier ones.
    BackupDoubtful,
    /// The backup that the event names isn't good.
    BackupDamaged,
    /// It is unknown in which availability zones the masters run.
    ZoneUnknown,
    /// Masters would find two volumes for one member.
    MemberDuplicated,
    /// Nothing would replace a master after its termination.
    MasterNotReplaceable,
    /// Terminating a master would delete an etcd volume.
    VolumeWouldBeDeleted,
    /// etcd-manager would empty or overwrite the restored cluster.
    StateStoreUnsafe,
    /// The cluster has changed since the plan was made.
    PlanOutdated,
    /// Another restore of the cluster is unfinished.
    RestoreInProgress,
    /// There is no record of that restore.
    RestoreNotFound,
    /// EC2 could not create a volume.
    VolumeFailed,
    /// No backup has that namespace.
    NamespaceNotFound,
    AnswerTooLarge,
    /// AWS refused a call, or could not be reached.
    AwsError,
}

/// Returns an [`Error`] of this kind. The other arguments are those of `format!`.
#[macro_export]
macro_rules! bail {
    ($kind:ident, $($message:tt)+) => {
        return Err($crate::error::Error::new($crate::error::ErrorKind::$kind, format!($($message)+)))
    };
}

impl Error {
    /// An error that stays until a person does something.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            is_transient: false,
        }
    }

    /// Adds lines that say what to do, unless the error may end by itself.
    pub fn with_advice(mut self, advice: &str) -> Self {
        if !self.is_transient {
            self.message += &format!("\n{advice}");
        }
        self
    }

    /// The name that Lambda returns as `errorType`.
    pub fn name(&self) -> &'static str {
        self.kind.into()
    }

    /// There is no trace of that cluster.
    pub fn cluster_not_found(cluster: &ClusterName) -> Self {
        let message = format!(
            "There is no etcd volume and no backup of {cluster} in this account and Region. To list the clusters that \
             exist:\ninvoke audit '{{}}'\n{}",
            other_places(cluster)
        );
        Self::new(ErrorKind::ClusterNotFound, message)
    }
}

/// What to try if there is no good backup. It ends with a command.
pub fn other_places(cluster: &ClusterName) -> String {
    format!(
        "Look for snapshots in other Regions and accounts, in the Recycle Bin, and in the archive. Any snapshot of a volume \
         of the etcd cluster main will do. Copy it to this Region and account, and set the shell variable SNAPSHOT to its id. Then tag it, and plan its restore:\n\
         aws ec2 create-tags --resources $SNAPSHOT --tags Key={CLUSTER},Value={cluster} && \
         invoke restore '{{\"cluster\":\"{cluster}\",\"action\":\"plan\",\"backup\":\"'$SNAPSHOT'\"}}'"
    )
}

impl From<AwsError> for Error {
    fn from(error: AwsError) -> Self {
        Self {
            is_transient: error.is_transient,
            ..Self::new(ErrorKind::AwsError, error.to_string())
        }
    }
}

/// A call to AWS that failed.
#[derive(Clone, Debug, Error)]
#[error(
    "{operation} failed: {message}{}{}",
    code.as_deref().map(|code| format!(" ({code})")).unwrap_or_default(),
    request_id.as_deref().map(|id| format!(", request ID {id}")).unwrap_or_default()
)]
pub struct AwsError {
    /// The IAM action's name, for example `ec2:CreateVolume`.
    pub operation: &'static str,
    /// The error code of AWS. `None` if there was no answer.
    pub code: Option<String>,
    /// The message of AWS, or the network error.
    pub message: String,
    /// The ID of the request, which AWS Support asks for.
    pub request_id: Option<String>,
    /// Whether the same call may succeed later, for example after throttling, a timeout or a server error.
    pub is_transient: bool,
}

impl AwsError {
    pub fn is(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }
}

/// Reads an event that a person wrote. Its type should deny unknown fields.
///
/// # Errors
///
/// [`ErrorKind::InvalidEvent`], which names the field.
pub fn read_event<Event: DeserializeOwned>(event: &serde_json::Value) -> Result<Event, Error> {
    if !event.is_object() {
        bail!(InvalidEvent, "expected a JSON object, for example {{}}");
    }
    // A script that failed to find a value may send null. To take that for a field left out could restore a cluster.
    let mut fields = event.as_object().into_iter().flatten();
    if let Some((field, _)) = fields.find(|(_, value)| value.is_null()) {
        bail!(
            InvalidEvent,
            "{field}: expected a value, not null. You can leave the field out"
        );
    }
    serde_path_to_error::deserialize(event).or_else(|error| {
        match error.path().to_string().as_str() {
            "." => bail!(InvalidEvent, "{}", error.inner()),
            // The parser's own message doesn't show the expected format.
            field @ ("at" | "now") => bail!(
                InvalidEvent,
                "{field}: expected a time like 2026-11-22T06:04:11Z"
            ),
            field => bail!(InvalidEvent, "{field}: {}", error.inner()),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Event {
        #[expect(dead_code, reason = "only its type matters")]
        at: Option<jiff::Timestamp>,
    }

    #[test]
    fn an_invalid_event_names_the_field() {
        let error = |json: &str| {
            read_event::<Event>(&serde_json::from_str(json).unwrap())
                .unwrap_err()
                .to_string()
        };
        insta::assert_snapshot!(error(r#"{"att": 1}"#), @"att: unknown field `att`, expected `at`");
        insta::assert_snapshot!(error(r#"{"at": null}"#), @"at: expected a value, not null. You can leave the field out");
        insta::assert_snapshot!(error("[1]"), @"expected a JSON object, for example {}");
        insta::assert_snapshot!(error(r#"{"at": "yesterday"}"#), @"at: expected a time like 2026-11-22T06:04:11Z");
    }

    #[test]
    fn an_aws_error_has_the_request_id() {
        let error = Error::from(AwsError {
            operation: "ec2:CreateVolume",
            code: Some("UnauthorizedOperation".to_owned()),
            message: "You are not authorized to perform this operation.".to_owned(),
            request_id: Some("4f9c".to_owned()),
            is_transient: false,
        });
        assert_eq!(error.name(), "AwsError");
        insta::assert_snapshot!(error, @"ec2:CreateVolume failed: You are not authorized to perform this operation. (UnauthorizedOperation), request ID 4f9c");
    }
}
