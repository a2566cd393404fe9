//! Tests with small ext4 filesystems in several formats. Most of them have newer data in their journals.

use std::assert_matches;
use std::fs::{self, File};
use std::process::Command;

use super::{OWN, Random, Volume, volumes};
use crate::ReadError;
use crate::bytes::{be32, le32};
use crate::ext4::{Ext4, Kind};

/// More files than any of the filesystems has. A damaged filesystem may appear to have any number.
const FILES_MAX: usize = 5000;

/// Describes each file and directory in one line.
fn listing(volume: &Volume) -> Result<Vec<String>, ReadError> {
    let ext4 = Ext4::open(volume)?;
    let root = ext4.find("/")?.expect("a root");
    let mut lines = Vec::new();
    let mut directories = vec![(String::new(), root)];
    while let Some((parent, directory)) = directories.pop()
        && lines.len() < FILES_MAX
    {
        for (name, number) in ext4.names(&directory)? {
            let entry = ext4.inode(number)?;
            let kind = entry.kind;
            let path = format!("{parent}/{name}");
            let mut size_bytes = 0;
            let mut hash = "-".to_owned();
            if kind == Kind::File {
                size_bytes = entry.size_bytes;
                let mut bytes = vec![0; size_bytes.min(16 << 20) as usize];
                match ext4.copy(&entry, &mut &mut bytes[..]) {
                    // Only the beginning of a huge file fits.
                    Ok(()) | Err(ReadError::Unreadable(_)) => {}
                    Err(error) => return Err(error),
                }
                hash = format!("{:08x}", crc32c::crc32c(&bytes));
            }
            lines.push(format!("{path} {kind:?} {size_bytes} {hash}"));
            if kind == Kind::Directory {
                directories.push((path, entry));
            }
        }
    }
    lines.sort();
    Ok(lines)
}

/// `ext4-images.txt` has the number of files and a checksum of the listing, as the Linux kernel reads them.
#[test]
fn filesystems_are_read_as_by_the_kernel() {
    let expected = std::fs::read_to_string(format!("{OWN}/ext4-images.txt")).unwrap();
    let mut lines = Vec::new();
    for (name, volume) in volumes(OWN, "ext4-images") {
        lines.push(match listing(&volume) {
            Ok(files) => {
                let checksum = crc32c::crc32c(files.join("\n").as_bytes());
                format!("{name} {} {checksum:08x}", files.len())
            }
            Err(ReadError::Unsupported(_)) => format!("{name} unsupported"),
            Err(error) => panic!("{name}: {error}"),
        });
    }
    assert_eq!(lines, expected.lines().collect::<Vec<_>>());
}

/// The kernel ignores a transaction without a commit block, because the disk may have written only some of its blocks.
#[test]
fn the_blocks_of_an_unfinished_transaction_may_have_wrong_checksums() {
    let mut volume = volumes(OWN, "ext4-images").remove("4k").unwrap();
    let commits = (0..volume.size_bytes)
        .step_by(4096)
        .filter(|block| volume.bytes(*block, 8) == [0xc0, 0x3b, 0x39, 0x98, 0, 0, 0, 2]);
    let commit = commits.max_by_key(|block| be32(&volume.bytes(*block, 12), 8)).unwrap();
    let all = listing(&volume).unwrap();

    let last_contents = commit - 4096;
    let changed = volume.bytes(last_contents + 100, 1)[0] ^ 1;
    volume.write(last_contents + 100, &[changed]);
    let error = listing(&volume).unwrap_err();
    assert!(error.to_string().contains("wrong checksum"), "{error}");

    volume.write(commit, &[0; 4]);
    let without_last = listing(&volume).unwrap();
    assert_ne!(without_last, all);
}

/// Uses filesystems without checksums, because otherwise all damage would be found by the checksums.
#[test]
fn random_damage_causes_no_panic() {
    let images = volumes(OWN, "ext4-images");
    let mut random = Random(1);
    for name in ["clean-without-checksums", "written-v0-32bit"] {
        let image = &images[name];
        // The superblock, a group descriptor, the inodes of the root and some files, and the journal.
        let inodes = u64::from(le32(&image.bytes(2056, 4), 0)) * 1024;
        let journal: Vec<_> = (0..image.size_bytes)
            .step_by(1024)
            .filter(|block| image.bytes(*block, 4) == [0xc0, 0x3b, 0x39, 0x98])
            .collect();
        let files = [1, 11, 12, 13].map(|nth| inodes + nth * 256);
        let metadata = [&[1024, 1088, 2048], &files[..]].concat();
        let mut damaged = 0;
        for _ in 0..500 {
            let mut volume = image.clone();
            let targets = if random.below(2) == 0 { &metadata } else { &journal };
            let offset = *random.choose(targets);
            let mut bytes = volume.bytes(offset, 64);
            random.damage(&mut bytes);
            volume.write(offset, &bytes);
            damaged += usize::from(listing(&volume).is_err());
        }
        assert!((50..450).contains(&damaged), "{name}: {damaged}");
    }
}

/// Otherwise, a volume whose files share their blocks could keep the reader busy for days.
#[test]
fn a_volume_is_not_read_again_and_again() {
    let image = volumes(OWN, "ext4-images").remove("4k").unwrap();
    let ext4 = Ext4::open(&image).unwrap();
    let root = ext4.find("/").unwrap().unwrap();
    let reads = image.size_bytes / 1024;
    let error = (0..reads).find_map(|_| ext4.names(&root).err());
    assert_matches!(error, Some(ReadError::Unsupported(_)));
}

#[test]
fn a_blank_volume_has_no_filesystem_and_an_unknown_one_is_unsupported() {
    for size_bytes in [1 << 20, 1 << 30] {
        let mut volume = Volume { size_bytes, ..Volume::default() };
        let error = Ext4::open(&volume).err().unwrap();
        assert_matches!(error, ReadError::NoFilesystem);
        assert!(error.to_string().contains("blank"), "{error}");
        volume.write(0, b"XFSB");
        let error = Ext4::open(&volume).err().unwrap();
        assert_matches!(error, ReadError::Unsupported(_));
    }
}

/// The kernel scatters the descriptors of groups when it enlarges a mounted filesystem. Old ones have short inodes.
#[test]
fn scattered_descriptors_and_short_inodes_are_read() {
    let directory = tempfile::tempdir().unwrap();
    let files = directory.path().join("files");
    let image = directory.path().join("image");
    fs::create_dir(&files).unwrap();
    for name in 0..40 {
        fs::create_dir(files.join(name.to_string())).unwrap();
        fs::write(files.join(format!("{name}/file")), vec![name; 300_000]).unwrap();
    }
    for options in [["-O", "meta_bg,^resize_inode"], ["-I", "128"]] {
        let mut mke2fs = Command::new("mke2fs");
        mke2fs.args(["-q", "-F", "-t", "ext4", "-b", "1024"]).args(options);
        mke2fs.arg("-d").args([&files, &image]).arg("400M");
        assert!(mke2fs.status().unwrap().success());
        let listing = listing(&Volume::read_from(File::open(&image).unwrap())).unwrap();
        for name in 0..40 {
            let hash = crc32c::crc32c(&vec![name; 300_000]);
            let line = format!("/{name}/file File 300000 {hash:08x}");
            assert!(listing.contains(&line), "{options:?}: {line}");
        }
    }
}

#[test]
fn a_scattered_descriptor_beyond_any_offset_is_damage() {
    let mut volume = Volume { size_bytes: 1 << 20, ..Volume::default() };
    // The inodes, the blocks and the inodes of a group, the magic number, the size of an inode, and `meta_bg`.
    for (at, value) in [(0x0, u32::MAX), (0x20, u32::MAX), (0x28, 1), (0x38, 0xef53), (0x58, 256), (0x60, 0x10)] {
        volume.write(1024 + at, &value.to_le_bytes());
    }
    let error = Ext4::open(&volume).unwrap().inode(u32::MAX);
    assert_matches!(error, Err(ReadError::Damaged(_)));
}
