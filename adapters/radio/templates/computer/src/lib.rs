//! The radio, the flash and the clock of a computer. The radio is a UDP socket, and the flash is a file.

mod clock;

pub use clock::replace_clock;

use async_io::Async;
use embedded_storage::nor_flash::{ErrorType, NorFlash, NorFlashError, NorFlashErrorKind, ReadNorFlash};
use quorate_embassy::radio::RadioError;
use quorate_embassy::{Phy, Radio};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Length of the file.
pub const STORE_BYTES: u32 = 64 * 1024;

/// Sends each frame to all `peers`, which may be one broadcast address. Boards use
/// `quorate_embassy::radio::Udp`.
pub struct Udp(Async<quorate_gateway::Udp>);

impl Udp {
    pub fn bind(address: SocketAddr, peers: Vec<SocketAddr>) -> io::Result<Self> {
        Async::new(quorate_gateway::Udp::bind(address, peers)?).map(Self)
    }
}

impl Radio for Udp {
    const MTU: usize = 127;

    fn phy(&self) -> Phy {
        Phy::UDP
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError> {
        self.0.get_ref().send(frame).map_err(|_| RadioError)
    }

    async fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, RadioError> {
        self.0.read_with(|udp| udp.receive(buffer)).await.map_err(|_| RadioError)
    }
}

/// Flash in a file, which is synced after each change. The file stores all bits inverted, so that a new file
/// of zeros reads as blank flash.
pub struct FileFlash(File);

impl FileFlash {
    /// Opens or creates the file, and locks it against other processes.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        file.try_lock().map_err(|_| io::Error::other("another process uses it"))?;

        match file.metadata()?.len() {
            0 => file.set_len(STORE_BYTES.into())?,
            len if len != u64::from(STORE_BYTES) => {
                return Err(io::Error::other("it is no store: name another file"));
            }
            _ => {}
        }

        file.sync_all()?;
        match File::open(path.canonicalize()?.with_file_name("")) {
            // The directory may belong to another user. On journaling file systems, the sync of a new file
            // includes its name.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            directory => directory?.sync_all()?,
        }
        Ok(Self(file))
    }

    fn store(&self, offset: u32, bytes: &[u8]) -> Result<(), FileError> {
        self.0.write_all_at(bytes, offset.into()).map_err(FileError)?;
        self.0.sync_data().map_err(FileError)
    }
}

#[derive(Debug)]
pub struct FileError(pub io::Error);

impl NorFlashError for FileError {
    fn kind(&self) -> NorFlashErrorKind {
        NorFlashErrorKind::Other
    }
}

impl ErrorType for FileFlash {
    type Error = FileError;
}

impl ReadNorFlash for FileFlash {
    const READ_SIZE: usize = 1;

    fn read(&mut self, offset: u32, bytes: &mut [u8]) -> Result<(), FileError> {
        self.0.read_exact_at(bytes, offset.into()).map_err(FileError)?;
        for byte in bytes {
            *byte = !*byte;
        }
        Ok(())
    }

    fn capacity(&self) -> usize {
        STORE_BYTES as usize
    }
}

impl NorFlash for FileFlash {
    const WRITE_SIZE: usize = 4;
    const ERASE_SIZE: usize = 4096;

    fn erase(&mut self, from: u32, to: u32) -> Result<(), FileError> {
        self.store(from, &vec![0; (to - from) as usize])
    }

    fn write(&mut self, offset: u32, bytes: &[u8]) -> Result<(), FileError> {
        self.store(offset, &bytes.iter().map(|byte| !byte).collect::<Vec<_>>())
    }
}
