//! `etcd-backup download`

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use clap::Args;
use etcd_backup_backups::read::write_snapshot;
use etcd_backup_core::error::ErrorKind;
use indicatif::HumanBytes;
use serde_json::json;

use crate::source::{OfSource, Reader};
use crate::ui::Ui;
use crate::{Exit, Failure};

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    of: OfSource,
    /// The new file. Only you may read it
    file: PathBuf,
}

pub async fn run(arguments: Arguments, reader: &Reader<'_>, ui: &Ui) -> Result<Exit, Failure> {
    let Arguments { of, file: path } = arguments;
    let name = path.display();
    let failure = |error: io::Error| {
        let message = match error.kind() {
            io::ErrorKind::AlreadyExists => format!("{name} exists already. Name another file."),
            _ => format!("{name} can't be written: {error}"),
        };
        Failure::new(ErrorKind::FileError, message)
    };
    // Nobody should wait for a download to hear this.
    if path.symlink_metadata().is_ok() {
        return Err(failure(io::ErrorKind::AlreadyExists.into()));
    }
    let state = reader.open(&of.source, of.at, of.backup).await?;
    // A damaged file must not get a good checksum.
    let revision = state.database.summary()?.revision;
    state.database.live(&|_| false)?;

    let created = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    let mut file = created.map_err(failure)?;
    let written = write_snapshot(&state.database, &mut file).and_then(|()| file.metadata());
    let size_bytes = written
        .inspect_err(|_| drop(fs::remove_file(&path)))
        .map_err(failure)?
        .len();
    ui.result(
        &json!({"file": name.to_string(), "size_bytes": size_bytes, "revision": revision, "backup": state.backup_json()}),
        &format!(
            "Saved {} as {name}\nIt has {}, with all Secrets. etcdutl snapshot restore accepts it.",
            state.name,
            HumanBytes(size_bytes)
        ),
    );
    Ok(Exit::Success)
}
