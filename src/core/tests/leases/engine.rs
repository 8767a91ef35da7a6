//! An engine that creates users in simulated servers, as a database engine does.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
    time::Duration,
};

use bincode::{Decode, Encode};
use parking_lot::Mutex;

use crate::{
    framework::{
        Access, Description, Effects, Engine, EngineRequest, Holdings, LeaseTerms, MountView, SecretLease,
        leases::{CallError, Created},
        route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody,
        fields::NoFields,
        json,
        record::record,
        uuid,
    },
    state::{Cacheable, Preparation},
};

#[derive(Clone, Copy, Default, PartialEq)]
pub enum Mode {
    #[default]
    Up,
    Down,
    Hanging,
    /// It creates a user, and then reports an error.
    HalfDone,
}

#[derive(Default)]
pub struct Server {
    pub mode: Mode,
    /// The users, with their expiry.
    pub users: BTreeMap<String, u64>,
    /// All users that the engine has tried to create.
    pub requested: Vec<String>,
    pub password: String,
}

thread_local! {
    /// Each test has one thread.
    static SERVERS: Mutex<BTreeMap<String, Arc<Mutex<Server>>>> = Mutex::default();
}

pub fn server(name: &str) -> Arc<Mutex<Server>> {
    SERVERS.with(|all| Arc::clone(all.lock().entry(name.to_owned()).or_default()))
}

#[derive(Clone, Encode, Decode)]
struct Text(String);
record!(Text);

struct Pool(Arc<Mutex<Server>>);

impl Cacheable for Pool {
    type Stored = Text;

    fn parse(Text(name): Text) -> Result<Self, ApiError> {
        Ok(Self(server(&name)))
    }
}

impl Pool {
    fn of(name: &str, view: &mut MountView) -> Result<Arc<Self>, ApiError> {
        view.cached(&["config", name])?.ok_or(ApiError::NotFound)
    }

    async fn call<T>(self: Arc<Self>, work: impl FnOnce(&mut Server) -> T) -> Result<T, ApiError> {
        while self.0.lock().mode == Mode::Hanging {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let mut server = self.0.lock();
        if server.mode == Mode::Down {
            Err(ApiError::invalid("connection refused"))
        } else {
            Ok(work(&mut server))
        }
    }
}

pub struct Users;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "users",
    type_name: "users",
    feature_level: 5,
    holdings: Holdings { effects: Effects::OnLeases("Newer users have no lease."), ..Holdings::NONE },
    help: "Users that expire.",
    routes: vec![
        route("config/{server}", &[Update], Access::Token, writes(configure)),
        route("creds/{server}", &[Read], Access::Token, writes(create)),
        route("rotate/{server}", &[Update], Access::Token, writes(schedule_rotation)),
        route("password", &[Read], Access::Token, writes(password)),
    ],
});

impl Engine for Users {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn revoke_lease(&self, lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
        let (Text(user), pool) = (view.leased(lease)?, Pool::of(&lease.terms.server, view)?);
        view.prepare(|_| Ok(Preparation::new(pool.call(move |server| server.users.remove(&user)))))
    }

    fn renew_lease(&self, lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
        let (Text(user), pool) = (view.leased(lease)?, Pool::of(&lease.terms.server, view)?);
        let expires_ms = lease.expires_ms;
        let call = pool.call(move |server| _ = server.users.entry(user).and_modify(|end| *end = expires_ms));
        view.prepare(|_| Ok(Preparation::new(call)))
    }

    /// Rotates the password. Each attempt sets the same one, so a late call does no harm.
    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        let next = view.get(&["next"])?.unwrap_or_else(|| Text(uuid::random()));
        let Some(result) = view.try_prepared::<Result<(), ApiError>>() else {
            view.put(&["next"], &next)?;
            let call = Pool::of(task[1], view)?.call(move |server| server.password = next.0);
            return Err(view.commit_and_call(call));
        };
        result?;
        view.delete(&["next"])?;
        view.put(&["password"], &next)
    }
}

fn configure(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("server");
    view.put(&["config", name], &Text(name.to_owned())).map(|()| ResponseBody::NoContent)
}

fn create(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let terms = LeaseTerms {
        ttl_s: 600,
        max_ttl_s: 3_600,
        renewable: true,
        server: request.param("server").to_owned(),
    };
    let (pool, user) = (Pool::of(&terms.server, view)?, uuid::random());
    view.lease_after_call(request, &terms, &Text(user.clone()), |lease| {
        let expires_ms = lease.expires_ms;
        async move {
            pool.0.lock().requested.push(user.clone());
            let call = pool.call(move |server| {
                server.users.insert(user.clone(), expires_ms);
                match server.mode {
                    Mode::HalfDone => Err(CallError::Failed(ApiError::invalid("GRANT failed"))),
                    _ => Ok(Created {
                        data: json::object([("user", user.into())]),
                        warnings: Vec::new(),
                        secret: None,
                    }),
                }
            });
            call.await.map_err(CallError::NoEffect)?
        }
    })
}

fn schedule_rotation(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("server");
    view.schedule_call(name, view.now_ms(), &["rotate", name]).map(|()| ResponseBody::NoContent)
}

fn password(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let Text(password) = view.get(&["password"])?.ok_or(ApiError::NotFound)?;
    Ok(ResponseBody::data(json::object([("password", password.into())])))
}
