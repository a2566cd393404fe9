//! `aws-sdk-ec2` under another name, so that cargo compiles it before the other SDKs.
//!
//! cargo prefers the crate that most others wait for. This one takes half of a build's time and can use only one core.

pub use aws_sdk_ec2::*;
