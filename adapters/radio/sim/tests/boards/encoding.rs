//! The bytes of requests, and of frames on a serial line.

use super::*;

#[test]
fn requests_and_responses_have_golden_bytes() {
    let upgrade =
        (Request::<u8>::FinishUpgrade, [Response::<u8>::Upgraded, Response::Failed(CommandError::Outdated)]);
    assert_eq!(codec::decode_exact(&[4, 4, 3, 5]), Ok(upgrade));
    let places = (Request::<u8>::WriteValue, Response::<u8>::Joining(Err(JoinRefusal::NoMember)));
    assert_eq!(codec::decode_exact(&[6, 2, 1, 5]), Ok(places));
    let id = quorate::NodeId::new(3);
    let changes = ([Request::<u8>::AddVoter(id), Request::RemoveMember(id)], Response::<u8>::MembersChanged);
    assert_eq!(codec::decode_exact(&[7, 3, 8, 3, 6]), Ok(changes));
    let refusals = [
        CommandError::FixedMembers,
        CommandError::NoMember,
        CommandError::TooFewVoters,
        CommandError::Replacing,
    ];
    assert_eq!(codec::decode_exact(&[8, 9, 10, 11]), Ok(refusals));
    let join = Request::Join { replaces: Some(quorate::NodeId::new(3)), firmware: 2 };
    let requests = [Request::Command(9_u8), Request::LastNotification, Request::IsNew, join];
    assert_eq!(codec::decode_exact(&[0, 9, 1, 2, 3, 1, 3, 2]), Ok(requests));
    let (index, invalid) = (Index::new(5), Response::Failed(CommandError::Invalid));
    let responses = [
        Response::Applied(index, 9_u8),
        Response::LastNotification(index),
        Response::Joining(Err(JoinRefusal::ClusterFull)),
        invalid,
    ];
    assert_eq!(codec::decode_exact(&[0, 5, 9, 1, 5, 2, 1, 2, 3, 1]), Ok(responses));
}

/// A line that receives what it sends.
struct Loop(VecDeque<u8>);

impl embedded_io_async::ErrorType for Loop {
    type Error = std::convert::Infallible;
}

impl embedded_io_async::Read for Loop {
    async fn read(&mut self, into: &mut [u8]) -> Result<usize, Self::Error> {
        Ok(std::io::Read::read(&mut self.0, into).expect("it is in memory"))
    }
}

impl embedded_io_async::Write for Loop {
    async fn write(&mut self, bytes: &[u8]) -> Result<usize, Self::Error> {
        self.0.extend(bytes);
        Ok(bytes.len())
    }

    async fn flush(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }
}

#[test]
fn serial_line_finds_frames_after_noise() {
    fn holds(mut noise: Vec<u8>, mut frame: Vec<u8>) -> bool {
        frame.truncate(126);
        frame.push(0);
        noise.extend([1; 300]);
        let (mut line, mut buffer) = (Serial::new(Loop(noise.into()), Phy::UART_115_200), [0; 127]);
        block_on(line.send(&frame)).expect("it fits");
        std::iter::from_fn(|| block_on(line.receive(&mut buffer)).ok().map(|len| buffer[..len].to_vec()))
            .last()
            == Some(frame)
    }
    quorate_support::properties::quickcheck(holds as fn(Vec<u8>, Vec<u8>) -> bool);
}
