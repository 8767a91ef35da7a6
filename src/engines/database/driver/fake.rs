//! A database in memory for tests, in which any step can fail. A URL selects it with `?fake=1`.
//!
//! Its statements are `CREATE 'user' 'password'`, `ALTER 'user' 'password'`, `DROP 'user'` and `SLEEP`.
//! They have no transactions, as in MySQL. `tests/e2e/databases` has the tests with real servers.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Account, Address, Error, ErrorKind, Login, Reply, Session};
use crate::secret::SecretString;

/// How a step fails.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Fault {
    Refused,
    /// The step takes effect, but its answer is lost.
    AnswerLost,
    Hang,
    Panic,
}

#[derive(Default)]
pub struct Server {
    /// The users, with their passwords.
    pub users: BTreeMap<String, String>,
    pub locked: BTreeSet<String>,
    /// The users that have an open session. It cannot be closed after its user was dropped.
    pub sessions: BTreeSet<String>,
    /// The number of steps that still succeed, and how the next one fails.
    pub fault: Option<(usize, Fault)>,
    pub refuses_to_close: bool,
}

thread_local! {
    /// The servers by their host. Each test has one thread.
    static SERVERS: RefCell<BTreeMap<String, Server>> = RefCell::default();
}

pub fn with<T>(host: &str, work: impl FnOnce(&mut Server) -> T) -> T {
    SERVERS.with_borrow_mut(|all| work(all.entry(host.to_owned()).or_default()))
}

impl Server {
    pub fn accepts(&self, user: &str, password: &str) -> bool {
        self.users.get(user).map(String::as_str) == Some(password) && !self.locked.contains(user)
    }

    fn next_fault(&mut self) -> Option<Fault> {
        let (steps, fault) = self.fault?;
        self.fault = steps.checked_sub(1).map(|left| (left, fault));
        (steps == 0).then_some(fault)
    }

    fn run(&mut self, statement: &str) -> bool {
        match Vec::from_iter(statement.replace('\'', "").split(' '))[..] {
            ["CREATE", user, password] => self.users.insert(user.into(), password.into()).is_none(),
            ["ALTER", user, password] => self.users.insert(user.into(), password.into()).is_some(),
            ["DROP", user] => self.users.remove(user).is_some(),
            ["SLEEP"] => true,
            _ => false,
        }
    }
}

struct Fake(String);

pub(super) async fn connect(mut address: Address) -> Result<Box<dyn Session>, Error> {
    let session = Fake(address.take("host").unwrap());
    if !session.step(|server| Some(server.accepts(&address.user, address.password.expose()))).await? {
        return Err(Error { code: "1045".to_owned(), ..Error::no_effect("access denied") });
    }
    Ok(Box::new(session))
}

impl Fake {
    /// Runs one exchange with the server, which `work` refuses with `None`.
    fn step<'a, T: Send>(&'a self, work: impl FnOnce(&mut Server) -> Option<T> + Send + 'a) -> Reply<'a, T> {
        Box::pin(async move {
            let refused = Error::new(ErrorKind::Failed, "refused");
            match with(&self.0, Server::next_fault) {
                None => with(&self.0, work).ok_or(refused),
                Some(Fault::Refused) => Err(refused),
                Some(Fault::AnswerLost) => {
                    with(&self.0, work);
                    Err(Error::new(ErrorKind::Unknown, "connection reset"))
                }
                Some(Fault::Hang) => std::future::pending().await,
                Some(Fault::Panic) => std::panic::resume_unwind(Box::new(())),
            }
        })
    }
}

impl Session for Fake {
    fn ping(&mut self) -> Reply<'_> {
        self.step(|_| Some(()))
    }

    fn execute<'a>(&'a mut self, statements: &'a [SecretString]) -> Reply<'a> {
        Box::pin(async move {
            for statement in statements.iter().map(SecretString::expose) {
                if statement == "SLEEP" {
                    tokio::time::sleep(Duration::from_secs(3)).await;
                }
                self.step(|server| server.run(statement).then_some(())).await?;
            }
            Ok(())
        })
    }

    fn find<'a>(&'a mut self, account: &'a Account, _: &'a [String]) -> Reply<'a, Vec<Login>> {
        let login = Login {
            quoted: account.name.clone(),
            id: "%".to_owned(),
            is_locked: with(&self.0, |server| server.locked.contains(&account.name)),
        };
        self.step(|server| Some(Vec::from_iter(server.users.contains_key(&account.name).then_some(login))))
    }

    fn close_sessions<'a>(&'a mut self, name: &'a str, _: &'a [String]) -> Reply<'a, bool> {
        self.step(move |server| {
            let can_close = server.users.contains_key(name) && !server.refuses_to_close;
            (can_close || !server.sessions.contains(name)).then(|| server.sessions.remove(name))
        })
    }

    fn lock<'a>(&'a mut self, name: &'a str) -> Reply<'a> {
        self.step(move |server| {
            server.users.contains_key(name).then(|| _ = server.locked.insert(name.to_owned()))
        })
    }

    fn drop_user<'a>(&'a mut self, name: &'a str) -> Reply<'a> {
        self.step(move |server| server.users.remove(name).map(drop))
    }
}
