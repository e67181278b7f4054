//! PostgreSQL servers in temporary directories. They listen only on a socket in their directory.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use quorate_tokio::ResourceError;
use quorate_tokio::postgres::{Client, NoTls, tokio_postgres};
use tempfile::TempDir;

use super::until;

/// Ten accounts with 100 in each, and a login that is no superuser.
const BANK: &str = "CREATE TABLE accounts (id int PRIMARY KEY, balance bigint CHECK (balance >= 0)); \
                    INSERT INTO accounts SELECT generate_series(0, 9), 100; \
                    GRANT ALL ON accounts TO PUBLIC; CREATE ROLE teller LOGIN";

pub struct Server {
    root: TempDir,
    process: Option<Child>,
}

impl Server {
    /// Starts a new server with the bank, and with further lines in its configuration.
    pub async fn primary(settings: &[&str]) -> Result<Self, ResourceError> {
        let mut server = Self::empty()?;
        server.run("initdb", &["--no-sync", "--username=postgres", "--auth=trust"])?;

        let path = server.root.path().join("data/postgresql.conf");
        let mut file = fs::File::options().append(true).open(path)?;
        let defaults = ["max_prepared_transactions = 100", "fsync = off", "shared_buffers = 8MB"];
        writeln!(file, "{}\n{}", defaults.join("\n"), settings.join("\n"))?;

        server.start().await?;
        server.execute(BANK).await?;
        Ok(server)
    }

    /// Starts a hot standby of this server, under the name `second`.
    pub async fn standby(&self) -> Result<Self, ResourceError> {
        let mut standby = Self::empty()?;
        let source = format!("--dbname={} application_name=second", self.settings());
        standby
            .run("pg_basebackup", &[&source, "--write-recovery-conf", "--checkpoint=fast", "--no-sync"])?;
        standby.start().await?;
        Ok(standby)
    }

    /// Starts a primary and its synchronous standby.
    pub async fn pair() -> Result<[Self; 2], ResourceError> {
        let primary = Self::primary(&[]).await?;
        let standby = primary.standby().await?;
        primary.require_standbys("second").await?;
        primary.wait_for("SELECT FROM pg_stat_replication WHERE sync_state = 'sync'").await;
        Ok([primary, standby])
    }

    fn empty() -> Result<Self, ResourceError> {
        let root = TempDir::new()?;
        // PostgreSQL refuses to run as root.
        if root.path().metadata()?.uid() == 0 {
            let user = Command::new("id").args(["-u", "postgres"]).output()?.stdout;
            chown(&root, Some(String::from_utf8(user)?.trim().parse()?), None)?;
        }
        Ok(Self { root, process: None })
    }

    pub async fn start(&mut self) -> Result<(), ResourceError> {
        let log = fs::File::create(self.root.path().join("log"))?;
        let mut command = self.command("postgres")?;
        self.process = Some(command.args(["-h", "", "-k"]).arg(self.root.path()).stderr(log).spawn()?);
        self.wait_for("SELECT").await;
        Ok(())
    }

    pub fn crash(&mut self) -> Result<(), ResourceError> {
        let Some(mut process) = self.process.take() else { return Ok(()) };
        self.run("pg_ctl", &["stop", "--mode=immediate"])?;
        process.wait()?;
        Ok(())
    }

    pub async fn promote(&self) -> Result<(), ResourceError> {
        self.execute("SELECT pg_promote()").await
    }

    pub async fn require_standbys(&self, names: &str) -> Result<(), ResourceError> {
        self.execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).await?;
        self.execute("SELECT pg_reload_conf()").await?;
        self.wait_for(&format!("SELECT WHERE current_setting('synchronous_standby_names') = '{names}'"))
            .await;

        // The checkpointer puts the setting into effect, before it begins its next checkpoint.
        self.execute("CHECKPOINT").await
    }

    pub fn host(&self) -> String {
        self.root.path().display().to_string()
    }

    /// The connection string of the superuser.
    pub fn settings(&self) -> String {
        format!("host={} user=postgres", self.host())
    }

    pub async fn connect(&self) -> Result<Client, ResourceError> {
        let (client, connection) = tokio_postgres::connect(&self.settings(), NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    pub async fn execute(&self, statements: &str) -> Result<(), ResourceError> {
        Ok(self.connect().await?.batch_execute(statements).await?)
    }

    /// The sum of all balances.
    pub async fn total(&self) -> Result<i64, ResourceError> {
        super::number(&self.connect().await?, "SELECT sum(balance)::int8 FROM accounts").await
    }

    /// Repeats a query until it returns a row.
    pub async fn wait_for(&self, query: &str) {
        until(async || {
            let Ok(client) = self.connect().await else { return false };
            !client.query(query, &[]).await.expect(query).is_empty()
        })
        .await;
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<(), ResourceError> {
        let output = self.command(program)?.args(arguments).output()?;
        if output.status.success() { Ok(()) } else { Err(format!("{program}: {output:?}").into()) }
    }

    /// A program of the latest installed release, for the data directory of this server.
    fn command(&self, program: &str) -> Result<Command, ResourceError> {
        let releases = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
        let release = releases.map(|entry| entry.path()).max();
        let release = release.ok_or("this test needs PostgreSQL in /usr/lib/postgresql: install it first")?;

        let mut command = Command::new(release.join("bin").join(program));
        command.uid(self.root.path().metadata()?.uid()).current_dir(&self.root).args(["-D", "data"]);
        Ok(command)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // A panic here would hide the failure of the test.
        let _ = self.crash();
    }
}
