//! The errors that a failed invocation returns.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use thiserror::Error;

use crate::advice::Advice;
use crate::format::sanitize;

/// An error of a function.
///
/// The message says in one or two sentences what is wrong and what to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
#[error("{message}")]
pub struct Error {
    /// What went wrong. Lambda returns its name as `errorType`.
    pub kind: ErrorKind,
    /// Lambda returns it as `errorMessage`, with a topic: see [`Self::advice`].
    pub message: Advice,
    /// The error code of AWS, if a refused call is the cause. It doesn't leave this process.
    #[serde(skip)]
    pub aws_code: Option<String>,
}

/// The kinds of errors. docs/runbooks/errors.md has a section for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum ErrorKind {
    /// The event has an unknown field, or a value that isn't accepted.
    InvalidEvent,
    /// An environment variable has a value that isn't accepted.
    InvalidSetting,
    /// The account has no etcd volume or snapshot of that cluster in this Region.
    ClusterNotFound,
    /// The cluster has no good backup.
    NoBackup,
    /// The newest backup belongs to another Kubernetes cluster than the accepted one.
    BackupDoubtful,
    /// The backup that the event names isn't good.
    BackupDamaged,
    /// It is unknown in which availability zones the control-plane nodes run.
    ZoneUnknown,
    /// Control-plane nodes would find two volumes for one member.
    MemberDuplicated,
    /// Nothing would replace a control-plane node after its termination.
    ControlPlaneNotReplaceable,
    /// Terminating a control-plane node would delete an etcd volume.
    VolumeWouldBeDeleted,
    /// etcd-manager would empty or overwrite the restored cluster.
    StateStoreUnsafe,
    /// The cluster has changed since the plan was made.
    PlanOutdated,
    /// The plan doesn't fit into a record.
    PlanTooLarge,
    /// It is too late to cancel a restore. Or an unfinished restore blocks `prune`, or a restore from a file.
    RestoreInProgress,
    /// `restore --yes` without `--id` has made a plan which warns that the cluster was already restored.
    AlreadyRestored,
    /// There is no record of that restore.
    RestoreNotFound,
    /// The record of a restore that may be unfinished is damaged, or from another version.
    RecordUnreadable,
    /// EC2 could not create a volume.
    VolumeFailed,
    /// The disk for temporary files has no room for a backup, or for the database that a restore writes.
    DiskTooSmall,
    /// The backup has no such kind or object, or `undelete` has found nothing to print.
    ObjectNotFound,
    /// The object is encrypted, damaged, or in an unknown format.
    ObjectUnreadable,
    /// A file can't be read or written.
    FileError,
    /// AWS refused a call, or could not be reached.
    AwsError,
}

/// Returns an [`struct@Error`] of this kind. The other arguments are those of `format!`.
#[macro_export]
macro_rules! bail {
    ($kind:ident, $($message:tt)+) => {
        return Err($crate::error::Error::new($crate::error::ErrorKind::$kind, format!($($message)+)))
    };
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Into<Advice>) -> Self {
        Self { kind, message: message.into(), aws_code: None }
    }

    /// The whole message. It ends with its own topic, or else with that of its kind.
    pub fn advice(&self) -> Advice {
        match self.kind {
            // The topic of this kind is about the fields of events, which a user of the command hasn't written.
            ErrorKind::InvalidEvent => self.message.clone(),
            _ => self.message.clone().topic(self.name()),
        }
    }

    /// The name that Lambda returns as `errorType`.
    pub fn name(&self) -> &'static str {
        self.kind.into()
    }
}

impl From<AwsError> for Error {
    fn from(error: AwsError) -> Self {
        Self { kind: ErrorKind::AwsError, message: error.to_string().into(), aws_code: error.code }
    }
}

/// A call to AWS that failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
#[error(
    "{operation} failed: {}{}{}{}",
    sanitize(message),
    code.as_deref().map_or_default(|code| format!(" ({code})")),
    request_id.as_deref().map_or_default(|id| format!(", request ID {id}")),
    advice.as_deref().map_or_default(|advice| format!("\n{advice}"))
)]
pub struct AwsError {
    /// The IAM action's name, for example `ec2:CreateVolume`.
    pub operation: SmolStr,
    /// The error code of AWS. `None` if there was no answer.
    pub code: Option<String>,
    /// The message of AWS, or the network error.
    pub message: String,
    /// The ID of the request, which AWS Support asks for.
    pub request_id: Option<Box<str>>,
    /// Whether the same call may succeed later, for example after throttling, a timeout or a server error.
    pub is_transient: bool,
    /// What to do, if that is known. Unlike the message, this is no text from outside.
    pub advice: Option<Box<str>>,
    /// What the call has lacked, if the error code doesn't tell.
    pub cause: Option<Cause>,
}

/// What a call has lacked. EBS has the same error code for the first two, and only its field `Reason` differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The KMS key is denied, disabled or gone.
    KeyUnusable,
    /// The snapshot doesn't exist yet, or not any more.
    SnapshotMissing,
    /// The call wasn't sent, because of the network, DNS or TLS.
    NoConnection,
}

impl AwsError {
    /// The error for an answer that can't be used, however often the call is repeated.
    pub fn permanent(operation: &'static str, message: impl Into<String>) -> Self {
        Self {
            operation: operation.into(),
            code: None,
            message: message.into(),
            request_id: None,
            is_transient: false,
            advice: None,
            cause: None,
        }
    }

    /// The error for an answer that didn't arrive or is damaged.
    pub fn transient(operation: &'static str, message: impl Into<String>) -> Self {
        Self { is_transient: true, ..Self::permanent(operation, message) }
    }

    /// Adds lines that say what to do.
    pub fn with_advice(self, advice: impl Into<Box<str>>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }

    /// Names the KMS key and says what to do, if the key is the cause. The message of AWS may not name it.
    pub fn with_key(self, arn: Option<&str>) -> Self {
        if !self.is_about_key() {
            return self;
        }
        let key = arn.map_or("The KMS key".to_owned(), |arn| format!("The KMS key {}", sanitize(arn)));
        self.with_advice(format!(
            "{key} can't be used. Check that it exists and is enabled, and that its policy and IAM allow the caller \
             to use it. With a stack, name it in the parameter KmsKeyArns."
        ))
    }

    /// Whether a KMS key is denied, disabled or gone.
    pub fn is_about_key(&self) -> bool {
        self.cause == Some(Cause::KeyUnusable)
    }

    /// The error as the reason why a backup can't be read. A long reason is cut off, so a KMS key comes first.
    pub fn into_reason(mut self) -> String {
        let is_about_key = self.is_about_key();
        match self.advice.take_if(|_| is_about_key) {
            Some(advice) => format!("{advice} {self}"),
            None if self.operation.starts_with("ebs:") => self.text().replace('\n', ". "),
            None => self.to_string(),
        }
    }

    /// The words of AWS. After a denial, also the permission to allow, which may be another one than the call's.
    pub fn text(&self) -> String {
        if !self.is_denied() || self.advice.is_some() {
            return self.to_string();
        }
        let named = self.message.split_once("not authorized to perform: ").map(|(_, rest)| rest);
        let permission = named.and_then(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric() && c != ':').next());
        let permission = permission.unwrap_or(&self.operation);
        let mut text = format!("{self}\nAllow {permission}, and try again.");
        // The EBS direct APIs have no dry run, so people would learn of these one at a time.
        if permission.starts_with("ebs:") {
            text += " ec2:* doesn't include these five actions of the EBS direct APIs: ebs:ListSnapshotBlocks, \
                ebs:GetSnapshotBlock, ebs:StartSnapshot, ebs:PutSnapshotBlock and ebs:CompleteSnapshot. For the whole \
                policy, see etcd-backup explain security.";
        }
        text
    }

    /// Whether IAM or a policy of the organization has denied the call.
    pub fn is_denied(&self) -> bool {
        ["UnauthorizedOperation", "AccessDenied", "AccessDeniedException"].iter().any(|code| self.is(code))
    }

    /// Whether AWS has answered with this error code.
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
    // Otherwise a person would remove the example's fields one at a time.
    let hint = event.get("detail-type").map(|_| "If you have put your fields into an example of AWS, send only yours.");
    let invalid = |message: &str| Error::new(ErrorKind::InvalidEvent, Advice::from(sanitize(message)).then(hint));
    let Some(fields) = event.as_object() else {
        return Err(invalid("expected a JSON object, for example {}"));
    };
    // A script that failed to find a value may send null. To take that for a field left out could restore a cluster.
    if let Some((field, _)) = fields.iter().find(|(_, value)| value.is_null()) {
        let message = format!("{field}: expected a value, not null. You can leave the field out");
        return Err(invalid(&message));
    }
    serde_path_to_error::deserialize(event).map_err(|error| {
        invalid(&match error.path().to_string().as_str() {
            "." => error.inner().to_string(),
            // The parser's own message doesn't show the expected format.
            field @ ("at" | "now") => format!("{field}: expected a time like 2026-11-22T06:04:11Z"),
            field @ ("from" | "to") => format!("{field}: expected a date like 2026-11-22"),
            field => format!("{field}: {}", error.inner()),
        })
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
        let error = |json: &str| read_event::<Event>(&serde_json::from_str(json).unwrap()).unwrap_err().to_string();
        insta::assert_snapshot!(error(r#"{"att": 1}"#), @"att: unknown field `att`, expected `at`");
        insta::assert_snapshot!(error(r#"{"at": null}"#), @"at: expected a value, not null. You can leave the field out");
        insta::assert_snapshot!(error("[1]"), @"expected a JSON object, for example {}");
        insta::assert_snapshot!(error(r#"{"at": "yesterday"}"#), @"at: expected a time like 2026-11-22T06:04:11Z");
    }

    #[test]
    fn an_aws_error_has_the_request_id() {
        let error = Error::from(AwsError {
            operation: "ec2:CreateVolume".into(),
            code: Some("UnauthorizedOperation".to_owned()),
            message: "You are not authorized to perform this operation.".to_owned(),
            request_id: Some("4f9c".into()),
            is_transient: false,
            advice: None,
            cause: None,
        });
        assert_eq!(error.name(), "AwsError");
        insta::assert_snapshot!(error, @"ec2:CreateVolume failed: You are not authorized to perform this operation. (UnauthorizedOperation), request ID 4f9c");
    }
}
