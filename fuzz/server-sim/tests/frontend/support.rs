//! A client that returns replies as text.

use quorate_server_sim::{Socket, Standalone};
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;

pub(crate) struct TestClient {
    pub(crate) socket: Socket,
    buffer: Vec<u8>,
}

impl TestClient {
    pub(crate) fn connect(server: &Standalone) -> Self {
        Self { socket: server.connect(), buffer: Vec::new() }
    }

    /// Sends a request of words separated by spaces; `''` is an empty word.
    pub(crate) fn send_words(&mut self, line: &str) {
        let words = line.split(' ').map(|word| if word == "''" { "" } else { word });
        self.send_parts(&words.collect::<Vec<_>>());
    }

    pub(crate) fn send_parts(&mut self, parts: &[&str]) {
        let parts: String = std::iter::once(format!("*{}\r\n", parts.len()))
            .chain(parts.iter().map(|part| format!("${}\r\n{part}\r\n", part.len())))
            .collect();
        self.send_bytes(parts.as_bytes());
    }

    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) {
        self.socket.send(bytes);
    }

    /// Closes the sending half of the connection.
    pub(crate) fn close_write(&mut self) {
        self.socket.close_write();
    }

    /// The next reply as text, or `closed`.
    pub(crate) fn next_reply(&mut self) -> String {
        loop {
            if let Some((frame, length)) = decode(&self.buffer).expect("a reply") {
                self.buffer.drain(..length);
                return format_frame(&frame);
            }
            if !self.read() {
                return "closed".to_owned();
            }
        }
    }

    /// All bytes until the server closes the connection.
    pub(crate) fn read_to_end(mut self) -> Vec<u8> {
        while self.read() {}
        self.buffer
    }

    pub(crate) fn request(&mut self, line: &str) -> String {
        self.send_words(line);
        self.next_reply()
    }

    /// Sends requests in one write, and returns their replies.
    pub(crate) fn pipeline(&mut self, lines: &[impl AsRef<str>]) -> Vec<String> {
        let requests: String = lines.iter().flat_map(|line| [line.as_ref(), "\r\n"]).collect();
        self.send_bytes(requests.as_bytes());
        let mut replies = Vec::new();
        for _ in lines {
            replies.push(self.next_reply());
        }
        replies
    }

    /// Sends each request and compares its reply.
    pub(crate) fn assert_replies(&mut self, lines: &[(&str, &str)]) {
        for (line, expected) in lines {
            assert_eq!(self.request(line), *expected, "{line}");
        }
    }

    /// Returns true if no reply has come so far.
    pub(crate) fn is_waiting(&mut self) -> bool {
        self.buffer.extend(self.socket.receive());
        self.buffer.is_empty() && self.socket.end().is_none()
    }

    /// Lets time pass until bytes arrive. Returns false if the connection has ended.
    fn read(&mut self) -> bool {
        let arrived =
            || Some(self.socket.receive()).filter(|bytes| !bytes.is_empty() || self.socket.end().is_some());
        let bytes = self.socket.server().wait_for(arrived).expect("a reply in time");
        self.buffer.extend(&bytes);
        !bytes.is_empty()
    }
}

fn format_frame(frame: &OwnedFrame) -> String {
    match frame {
        OwnedFrame::SimpleString(text) => String::from_utf8_lossy(text).into_owned(),
        OwnedFrame::Error(text) => text.clone(),
        OwnedFrame::Integer(number) => number.to_string(),
        OwnedFrame::BulkString(text) => format!("{:?}", String::from_utf8_lossy(text)),
        OwnedFrame::Array(frames) => {
            format!("[{}]", frames.iter().map(format_frame).collect::<Vec<_>>().join(" "))
        }
        OwnedFrame::Null => "nil".to_owned(),
    }
}
