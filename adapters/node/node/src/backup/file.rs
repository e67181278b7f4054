//! The file format of a backup: an LZ4 frame with a checksum, which is encrypted if there is a key.
//!
//! An encrypted file starts with [`MAGIC`] and a random nonce. Segments of 64 KiB follow, each with its tag.
//! They use the STREAM construction with XChaCha20-Poly1305, which detects segments that are altered, moved
//! or missing.

use super::BlockReader;
use aead_stream::{DecryptorBE32, EncryptorBE32, Nonce, StreamBE32};
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::Generate;
use lz4_flex::frame::{FrameDecoder, FrameEncoder, FrameInfo};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// The first bytes of an encrypted backup. They differ from [`LZ4_MAGIC`].
const MAGIC: &[u8; 8] = b"qrt-bkup";
/// The first bytes of an LZ4 frame.
const LZ4_MAGIC: &[u8; 4] = &[0x04, 0x22, 0x4D, 0x18];
/// Length of a segment before it is encrypted.
const SEGMENT_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;

type StreamNonce = Nonce<XChaCha20Poly1305, StreamBE32<XChaCha20Poly1305>>;

/// The key of encrypted backups.
pub type BackupKey = [u8; 32];

/// Writes the blocks of a backup to a file.
#[doc(hidden)]
pub struct BackupWriter<W: Write>(FrameEncoder<EncryptedFile<W>>);

impl<W: Write> BackupWriter<W> {
    /// Starts a backup in `file`. The backup is encrypted if there is a key.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn new(mut file: W, key: Option<&BackupKey>) -> io::Result<Self> {
        let encryptor = match key {
            Some(key) => {
                let nonce = StreamNonce::generate();
                file.write_all(MAGIC)?;
                file.write_all(&nonce)?;
                Some(EncryptorBE32::new(key.into(), &nonce))
            }
            None => None,
        };

        let file = EncryptedFile { file, encryptor, segment: Vec::with_capacity(SEGMENT_BYTES) };
        let frame_info = FrameInfo::new().block_checksums(true).content_checksum(true);
        Ok(Self(FrameEncoder::with_frame_info(frame_info, file)))
    }

    /// Appends a block of at most [`BLOCK_BYTES`](super::BLOCK_BYTES).
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_block(&mut self, block: &[u8]) -> io::Result<()> {
        let length = u32::try_from(block.len()).map_err(|_| ErrorKind::InvalidData)?;
        self.0.write_all(&length.to_le_bytes())?;
        self.0.write_all(block)
    }

    /// Writes the checksum and any buffered bytes, and returns the file.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn finish(self) -> io::Result<W> {
        self.0.finish().map_err(io::Error::other)?.finish()
    }
}

/// A backup that is being written under a temporary name. Dropping it deletes the temporary file.
#[doc(hidden)]
pub struct NewBackup {
    /// The writer for the header and the states.
    pub blocks: BackupWriter<BufWriter<NamedTempFile>>,
    path: PathBuf,
    is_encrypted: bool,
}

impl NewBackup {
    /// Starts the backup that will replace the file at `path`.
    ///
    /// # Errors
    /// The file at `path` is no backup, it is encrypted and there is no key, or no file can be created in its
    /// directory.
    pub fn create(path: &Path, key: Option<&BackupKey>) -> io::Result<Self> {
        let is_encrypted = key.is_some();
        check_replaceable(path, is_encrypted)?;
        let file = BufWriter::new(NamedTempFile::new_in(directory(path))?);
        Ok(Self { path: path.into(), blocks: BackupWriter::new(file, key)?, is_encrypted })
    }

    /// Changes the final path, within the same directory.
    pub fn set_path(&mut self, path: PathBuf) {
        self.path = path;
    }

    /// Renames the file to its final path, and makes it durable. Returns its size in bytes.
    ///
    /// # Errors
    /// The file cannot be written, or a file of another kind has its name by now.
    pub fn finish(self) -> io::Result<u64> {
        let file = self.blocks.finish()?.into_inner()?;
        file.as_file().sync_all()?;

        check_replaceable(&self.path, self.is_encrypted)?;
        let file = file.persist(&self.path)?;
        match quorate_disk::sync_directory(directory(&self.path)) {
            // A directory for backups may be write-only, and then cannot be opened for a sync. On journaling
            // file systems, a sync of the file also makes its new name durable.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => file.sync_all()?,
            synced => synced?,
        }
        Ok(file.metadata()?.len())
    }
}

/// Fails unless `path` is free, or has an empty file or a backup. Only an encrypted backup replaces an
/// encrypted one, so that a forgotten key does not expose the data.
fn check_replaceable(path: &Path, is_encrypted: bool) -> io::Result<()> {
    if fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Ok(());
    }

    let name = path.display();
    let unreadable = |error: io::Error| io::Error::new(error.kind(), format!("cannot read {name}: {error}"));
    // Opening a pipe would block.
    let is_file = fs::metadata(path).map_err(unreadable)?.is_file();
    let content = if is_file { File::open(path).and_then(Content::of) } else { Ok(Content::Other) };

    let refusal = match content.map_err(unreadable)? {
        Content::EncryptedBackup if !is_encrypted => {
            "is an encrypted backup, and the new one would not be; give a key, or choose another file"
        }
        Content::Other => "exists and is not a backup of quorate; choose another file, or delete it",
        Content::Empty | Content::PlainBackup | Content::EncryptedBackup => return Ok(()),
    };
    Err(io::Error::new(ErrorKind::AlreadyExists, format!("{name} {refusal}")))
}

/// The kind of content in an existing file.
enum Content {
    Empty,
    PlainBackup,
    EncryptedBackup,
    Other,
}

impl Content {
    fn of(file: File) -> io::Result<Self> {
        let mut file = BufReader::new(file);
        let first_bytes = file.fill_buf()?;
        if first_bytes.is_empty() {
            return Ok(Self::Empty);
        }
        if first_bytes.starts_with(MAGIC) {
            return Ok(Self::EncryptedBackup);
        }

        // Other programs write LZ4 frames too, so only the header tells. It may have any release's format.
        let header = open_blocks(file, None).and_then(|mut blocks| blocks.read_header());
        let is_backup = header.err().is_none_or(|error| error.kind() == ErrorKind::Unsupported);
        Ok(if is_backup { Self::PlainBackup } else { Self::Other })
    }
}

/// The directory that contains a file. For a bare file name, this is the current directory.
fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Encrypts the bytes on their way to a file, if there is a key.
struct EncryptedFile<W> {
    file: W,
    encryptor: Option<EncryptorBE32<XChaCha20Poly1305>>,
    segment: Vec<u8>,
}

impl<W: Write> EncryptedFile<W> {
    /// Encrypts and writes the last segment, if there is a key. Returns the file.
    fn finish(mut self) -> io::Result<W> {
        if let Some(encryptor) = self.encryptor {
            let sealed = encryptor.encrypt_last(&*self.segment).map_err(|_| too_long())?;
            self.file.write_all(&sealed)?;
        }
        Ok(self.file)
    }
}

impl<W: Write> Write for EncryptedFile<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(encryptor) = &mut self.encryptor else { return self.file.write(bytes) };

        // A full segment is encrypted only when more bytes follow. Until then it may be the last segment of
        // the file, which `finish` has to encrypt with `encrypt_last`.
        if self.segment.len() == SEGMENT_BYTES {
            let sealed = encryptor.encrypt_next(&*self.segment).map_err(|_| too_long())?;
            self.file.write_all(&sealed)?;
            self.segment.clear();
        }

        let accepted_bytes = bytes.len().min(SEGMENT_BYTES - self.segment.len());
        self.segment.extend_from_slice(&bytes[..accepted_bytes]);
        Ok(accepted_bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn too_long() -> io::Error {
    io::Error::new(ErrorKind::FileTooLarge, "an encrypted backup has at most 256 TiB")
}

/// Decrypts a file.
struct DecryptedFile<R> {
    file: BufReader<R>,
    /// `None` after the last segment.
    decryptor: Option<DecryptorBE32<XChaCha20Poly1305>>,
    segment: io::Cursor<Vec<u8>>,
}

impl<R: Read> DecryptedFile<R> {
    /// Replaces the current segment by the next one. Does nothing after the last segment.
    fn decrypt_next_segment(&mut self) -> io::Result<()> {
        let Some(mut decryptor) = self.decryptor.take() else { return Ok(()) };

        let mut sealed = Vec::new();
        self.file.by_ref().take((SEGMENT_BYTES + TAG_BYTES) as u64).read_to_end(&mut sealed)?;
        let is_last = self.file.fill_buf()?.is_empty();

        let segment = if is_last {
            decryptor.decrypt_last(&*sealed)
        } else {
            let segment = decryptor.decrypt_next(&*sealed);
            self.decryptor = Some(decryptor);
            segment
        };
        let segment = segment.map_err(|_| {
            io::Error::new(ErrorKind::InvalidData, "it has another key, or was truncated or altered")
        })?;

        self.segment = io::Cursor::new(segment);
        Ok(())
    }
}

impl<R: Read> Read for DecryptedFile<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.segment.read(bytes)?;
        if read > 0 || bytes.is_empty() {
            return Ok(read);
        }

        self.decrypt_next_segment()?;
        self.segment.read(bytes)
    }
}

/// Reports the end of the file as invalid data.
///
/// The LZ4 decoder never reads beyond a complete frame, so it reaches the end of the file only if the file is
/// truncated. If the file were truncated between two blocks, the decoder would mistake `UnexpectedEof` for
/// the end of the frame, and would skip the checksum.
struct WholeFrame<R>(R);

impl<R: Read> Read for WholeFrame<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self.0.read(bytes)? {
            0 if !bytes.is_empty() => Err(io::Error::new(ErrorKind::InvalidData, "it is truncated")),
            read => Ok(read),
        }
    }
}

/// Opens the blocks of a backup.
///
/// # Errors
/// The file is not a backup, was truncated or altered, or has another key.
#[doc(hidden)]
pub fn open_blocks<'f, F: Read + 'f>(
    file: F,
    key: Option<&BackupKey>,
) -> io::Result<BlockReader<impl Read + use<'f, F>>> {
    Ok(BlockReader::new(FrameDecoder::new(WholeFrame(decrypt(file, key)?))))
}

/// Returns a reader of the LZ4 frame in a backup file, which decrypts if the file is encrypted. Fails unless
/// an encrypted file comes with a key, and a plain file without a key.
fn decrypt<'f>(file: impl Read + 'f, key: Option<&BackupKey>) -> io::Result<Box<dyn Read + 'f>> {
    let mut file = BufReader::new(file);
    let first_bytes = file.fill_buf()?;
    let is_encrypted = first_bytes.starts_with(MAGIC);
    // A file that ends within the magic bytes of LZ4 counts as a truncated backup.
    let is_plain = first_bytes.starts_with(&LZ4_MAGIC[..first_bytes.len().min(LZ4_MAGIC.len())]);
    if !is_encrypted && !is_plain {
        return Err(io::Error::new(ErrorKind::InvalidData, "it is not a backup of quorate"));
    }

    match key {
        Some(key) if is_encrypted => {
            let mut nonce = StreamNonce::default();
            file.consume(MAGIC.len());
            file.read_exact(&mut nonce)?;
            let decryptor = Some(DecryptorBE32::new(key.into(), &nonce));
            Ok(Box::new(DecryptedFile { file, decryptor, segment: io::Cursor::default() }))
        }
        None if !is_encrypted => Ok(Box::new(file)),
        Some(_) => Err(io::Error::new(ErrorKind::InvalidInput, "it is not encrypted; omit the key")),
        None => Err(io::Error::new(ErrorKind::InvalidInput, "it is encrypted; give its key")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: BackupKey = [7; 32];

    /// Reads what an encrypted file contains.
    fn read(file: &[u8]) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        decrypt(file, Some(&KEY))?.read_to_end(&mut content)?;
        Ok(content)
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn directory_need_not_be_readable() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().expect("a temporary directory");
        let set_mode = |mode| {
            std::fs::set_permissions(&directory, PermissionsExt::from_mode(mode)).expect("it is ours");
        };
        set_mode(0o333);

        let write = || {
            // Root reads any directory. The call fails for other users, and affects only this thread.
            let _ = rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(65534));
            NewBackup::create(&directory.path().join("backup"), None)?.finish()
        };
        let written = std::thread::scope(|scope| scope.spawn(write).join().expect("no panic"));

        set_mode(0o700);
        written.expect("the directory can be written");
    }

    #[test]
    fn backup_replaces_only_a_backup_or_an_empty_file() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("file");
        let with_block = |block: &[u8], key| {
            let mut writer = BackupWriter::new(Vec::new(), key).expect("a vector is never full");
            writer.write_block(block).and_then(|()| writer.finish()).expect("a vector is never full")
        };

        for (content, is_replaced) in [
            (Vec::new(), true),
            (with_block(br#"{"format":999}"#, None), true),
            (with_block(b"", Some(&KEY)), false),
            (b"-----BEGIN PRIVATE KEY-----".to_vec(), false),
            (with_block(b"the archive of another program", None), false),
        ] {
            fs::write(&path, &content).expect("there is space");
            let written = NewBackup::create(&path, None).and_then(NewBackup::finish);
            assert_eq!(written.is_ok(), is_replaced, "{written:?}");
            assert_eq!(fs::read(&path).expect("it is there") != content, is_replaced);
        }
        assert!(NewBackup::create(directory.path(), None).is_err());
    }

    #[test]
    fn file_that_appears_during_a_backup_is_kept() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("file");
        let backup = NewBackup::create(&path, None).expect("the name is free");
        fs::write(&path, "notes").expect("there is space");

        assert_eq!(backup.finish().map_err(|error| error.kind()), Err(ErrorKind::AlreadyExists));
        assert_eq!(fs::read(&path).expect("it is there"), b"notes");
    }

    #[test]
    fn other_file_is_named_as_such() {
        for (file, reason) in [(&b"{\"key\":1}"[..], "not a backup"), (MAGIC, "its key")] {
            let error = open_blocks(file, None).err().expect("it is no backup").to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn encrypted_file_with_missing_or_moved_segments_is_refused() {
        // LZ4 cannot shorten these blocks.
        let mut rng = quorate::Rng::new(1);
        let noise: Vec<u8> = (0..3 * SEGMENT_BYTES).map(|_| rng.next() as u8).collect();
        let mut writer = BackupWriter::new(Vec::new(), Some(&KEY)).expect("a vector is never full");
        writer.write_block(&noise).expect("a vector is never full");
        let file = writer.finish().expect("a vector is never full");
        assert!(read(&file).expect("valid").len() > 2 * SEGMENT_BYTES);

        let (begin, segments) = file.split_at(MAGIC.len() + StreamNonce::default().len());
        let segments: Vec<_> = segments.chunks(SEGMENT_BYTES + TAG_BYTES).collect();
        let [first, second, rest @ ..] = &*segments else { panic!("there are several segments") };
        for altered in [
            [begin, second, first, &rest.concat()].concat(),
            [begin, first, &rest.concat()].concat(),
            [begin, first, second].concat(),
            begin.to_vec(),
        ] {
            read(&altered).expect_err("it was altered");
        }
    }
}
