//! `etcd-backup download`

use std::fs::{self, File};
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use etcd_backup_backups::file::write_snapshot;
use etcd_backup_core::advice::advice;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::format::duration;
use etcd_backup_core::response::ChosenBackup;
use etcd_backup_core::shell::ShellCommand;
use indicatif::HumanBytes;
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;

use crate::args::{SourceArgs, new_file};
use crate::error::{Exit, Failure};
use crate::reader::{Purpose, Reader};

/// kops makes a backup every 15 minutes, and DLM every hour. A job must not save the same old one night after night.
const OLD_AFTER: SignedDuration = SignedDuration::from_hours(2);

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    of: SourceArgs,
    /// The new file. Only you may read it. With -, it is standard output
    #[arg(value_parser = new_file)]
    file: PathBuf,
}

#[derive(Serialize)]
struct Response {
    file: String,
    size_bytes: u64,
    revision: u64,
    backup: Option<ChosenBackup>,
}

pub async fn run(arguments: Arguments, reader: &Reader<'_>) -> Result<Exit, Failure> {
    let Arguments { of, file: path } = arguments;
    let is_stdout = path == Path::new("-");
    let name = if is_stdout { "Standard output".to_owned() } else { path.display().to_string() };
    let failure = |error: io::Error| {
        let message = match error.kind() {
            io::ErrorKind::AlreadyExists => format!("{name} exists already. Name another file."),
            _ => format!("{name} can't be written: {error}"),
        };
        Failure::new(ErrorKind::FileError, message)
    };
    // The output is checked first, because the download may take minutes.
    if is_stdout && io::stdout().is_terminal() {
        let message = "Standard output is a terminal, and the backup has all Secrets. Name a file, or use a pipe.";
        return Err(Failure::new(ErrorKind::FileError, message));
    }
    if !is_stdout && path.symlink_metadata().is_ok() {
        return Err(failure(io::ErrorKind::AlreadyExists.into()));
    }
    let command = ShellCommand::new("etcd-backup download").arg(&of.source).arg(path.display());
    let state = reader.open(&of, command, Purpose::Keep).await?;
    if let Some(backup) = state.backup.as_ref().filter(|_| of.moment.is_newest())
        && let age = Timestamp::now().duration_since(backup.at)
        && age > OLD_AFTER
    {
        let warning = advice!("The newest good backup is {} old. Check that backups are still made:", duration(age));
        let audit = reader.shell().map(|shell| shell.audit(None));
        reader.ui.warning(&warning.commands(audit).to_string());
    }
    // A damaged file must not get a good checksum.
    let revision = state.database.summary()?.revision;
    state.database.live(&|_| false)?;

    let source = &state.name;
    if is_stdout {
        let mut stdout = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(failure)?);
        let size = HumanBytes(write_snapshot(&state.database, &mut stdout).map_err(failure)?);
        reader.ui.note(&format!("Wrote {source} to standard output. It is {size}, and contains all Secrets."));
        return Ok(Exit::Success);
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path).map_err(failure)?;
    let written = write_snapshot(&state.database, &mut file).and_then(|bytes| file.sync_all().map(|()| bytes));
    if written.is_err() {
        let _ = fs::remove_file(&path);
    }
    let response =
        Response { file: name.clone(), size_bytes: written.map_err(failure)?, revision, backup: state.chosen() };
    let size = HumanBytes(response.size_bytes);
    let text = format!(
        "Saved {source} as {name}\nIt is {size}, and contains all Secrets. etcdutl snapshot restore accepts it."
    );
    reader.ui.result(&response, &text);
    Ok(Exit::Success)
}
