#[cfg(test)]
mod reply;
