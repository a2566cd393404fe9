//! Kubernetes' keys and objects, as etcd stores them. This crate does no I/O.
//!
//! # Example
//!
//! Turn a key and its value into the object that `kubectl get` would show. Kubernetes stores its own kinds as protobuf,
//! and custom resources as JSON.
//!
//! ```
//! use etcd_backup_kubernetes::{key::Key, object};
//!
//! let key = Key::parse(b"/registry/configmaps/shop/web").unwrap();
//! assert_eq!((key.plural, key.namespace, key.name), ("configmaps", Some("shop"), "web"));
//!
//! let stored = b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12\x07\x0a\x05\x0a\x03web";
//! let object = object::decode(stored).unwrap();
//! assert_eq!(object.json["kind"], "ConfigMap");
//! assert_eq!(object.json["metadata"]["name"], "web");
//! ```

pub mod clock;
pub mod compare;
pub mod contents;
pub mod key;
pub mod object;
pub mod selection;
pub mod stamps;
pub mod undelete;

// Cargo.toml says why this is a dependency.
use regex_syntax as _;
