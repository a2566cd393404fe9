//! `etcd-backup completions`

use clap::Args;
use clap_complete::Shell;

use crate::error::Exit;
use crate::ui::print;

#[derive(Args)]
pub struct Arguments {
    shell: Shell,
}

pub fn run(Arguments { shell }: Arguments, mut cli: clap::Command) -> Exit {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut cli, "etcd-backup", &mut script);
    // For bash, clap_complete escapes the hyphen in the program's name in two ways, so that no case would match.
    print(&String::from_utf8_lossy(&script).replace("etcd__subcmd__backup", "etcd__backup"));
    Exit::Success
}
