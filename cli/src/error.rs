//! How a command ends: why it has failed, and its exit code.

use etcd_backup_core::advice::Advice;
use etcd_backup_core::error::{AwsError, Error, ErrorKind};
use etcd_data::ReadError;
use serde::{Deserialize, Serialize};

/// The error codes for credentials that have expired, or that AWS doesn't know.
pub const BAD_CREDENTIALS: [&str; 7] = [
    "ExpiredToken",
    "ExpiredTokenException",
    "RequestExpired",
    "InvalidClientTokenId",
    "UnrecognizedClientException",
    "InvalidSignatureException",
    "SignatureDoesNotMatch",
];
pub const SIGN_IN: &str = "Sign in, for example with aws sso login or aws login, or choose a profile with --profile.";
/// Lambda's error if a function's program is missing, or was built for another processor.
pub const CANNOT_START: &str = "Runtime.InvalidEntrypoint";

/// It has the form of a Lambda function's error. Lambda has kinds of its own, so the kind is a text.
#[derive(Debug, Serialize, Deserialize)]
pub struct Failure {
    #[serde(rename = "errorType", default)]
    pub kind: String,
    #[serde(rename = "errorMessage")]
    pub message: Advice,
}

impl Failure {
    pub fn new(kind: ErrorKind, message: impl Into<Advice>) -> Self {
        Error::new(kind, message).into()
    }

    /// A failure whose message gets no further topic, for example because a function has finished it.
    pub fn verbatim(kind: ErrorKind, message: impl Into<Advice>) -> Self {
        Self { kind: <&str>::from(kind).to_owned(), message: message.into() }
    }

    /// Puts words before the message.
    pub fn after(self, words: impl Into<Advice>) -> Self {
        Self { message: words.into().and(self.message), ..self }
    }

    /// Adds a further step.
    pub fn then(self, step: impl Into<Advice>) -> Self {
        Self { message: self.message.then(step), ..self }
    }

    pub fn is(&self, kind: ErrorKind) -> bool {
        self.kind == <&str>::from(kind)
    }

    /// Whether the function couldn't start, has crashed or timed out, or its response is lost.
    pub fn is_unanswered(&self) -> bool {
        ["Lambda.", "Sandbox.", "Runtime."].iter().any(|prefix| self.kind.starts_with(prefix))
    }

    /// Whether the invocation has ended early or its response is lost, so that the same event may succeed.
    pub fn is_lost_response(&self) -> bool {
        self.is_unanswered() && self.kind != CANNOT_START
    }
}

impl From<Error> for Failure {
    /// Such an error arises in this process, so the credentials are the person's own.
    fn from(error: Error) -> Self {
        let failure = Self::verbatim(error.kind, error.advice());
        if error.aws_code.is_some_and(|code| BAD_CREDENTIALS.contains(&code.as_str())) {
            let step = format!("{SIGN_IN} If that doesn't help, check your computer's clock.");
            return failure.after("Your AWS credentials have expired or aren't valid:").then(step);
        }
        failure
    }
}

impl From<AwsError> for Failure {
    fn from(error: AwsError) -> Self {
        Error::from(error).into()
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        let kind = match error {
            ReadError::Unreadable(_) | ReadError::Unsupported(_) | ReadError::Protokube => ErrorKind::FileError,
            ReadError::DiskFull => ErrorKind::DiskTooSmall,
            ReadError::Damaged(_)
            | ReadError::NoKubernetes(_)
            | ReadError::Quarantined
            | ReadError::NoFilesystem
            | ReadError::NoEtcdData => ErrorKind::BackupDamaged,
        };
        Self::new(kind, error.to_string())
    }
}

/// The exit codes. clap ends with 2 after wrong usage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Success = 0,
    Failed = 1,
    /// The audit has critical findings, or converge has left a difference.
    NeedsAttention = 3,
    Interrupted = 130,
}

impl Exit {
    /// This code if the condition holds, and otherwise 0.
    pub fn when(self, condition: bool) -> Self {
        if condition { self } else { Self::Success }
    }
}
