//! The mixed workload on a database that an application uses too, and the control for the application's checks.

use anyhow::Result;

use super::{Expected, FaultSpec, mixed::client_faults};
use crate::{
    backend::Backend::{Mysql, Postgres},
    event::{EventKind, Invariant},
    lab::{LOCK, Lab, ServerSetup, accounts, application::Application},
};

const CONTROL: Expected = Expected::Limitation(
    &[Invariant::Coexistence],
    "this control uses up the server's connections, and the application must notice",
);

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::custom(
        83,
        "mixed workload on an application's database",
        &[Postgres, Mysql],
        with_application,
    )
    .server_setup(ServerSetup::Restricted)
    .mixed(),
    FaultSpec::custom(74, "control: no connection is left", &[Postgres, Mysql], no_connection_left)
        .server_setup(ServerSetup::Restricted)
        .mixed()
        .limitations(&[(Postgres, CONTROL), (Mysql, CONTROL)]),
];

fn with_application(lab: &Lab<'_>) -> Result<()> {
    let options = accounts::create(lab)?;
    let application = Application::start(lab.servers)?;
    expect_traffic(lab, &application);
    let result = client_faults(lab, options);
    expect_traffic(lab, &application);
    // The lab retries a client that can't connect, which would hide these errors.
    for event in lab.history.snapshot() {
        if let EventKind::Reply { command: 0, response: Err((kind, message)) } = event.kind {
            let text = format!("only a timeout keeps a locker from connecting: {kind}: {message}");
            lab.expect(Invariant::Coexistence, kind == "Unavailable", text);
        }
    }
    result
}

fn no_connection_left(lab: &Lab<'_>) -> Result<()> {
    /// More than a server allows by default, but fewer than the other test servers allow.
    const CONNECTIONS: usize = 160;
    let options = accounts::create(lab)?;
    let application = Application::start(lab.servers)?;
    application.check()?;
    let client = lab.start_agent_with(options)?;
    let fault = lab.begin_fault("idle connections fill the server");
    let mut idle = Vec::new();
    // A session closes one connection after each login, so a single pass could leave room for its next one.
    for _ in 0..10 {
        idle.extend((idle.len()..CONNECTIONS).map_while(|_| application.log_in().ok()));
        if application.check().is_err() {
            break;
        }
    }
    expect_traffic(lab, &application);
    client.hold(LOCK)?;
    fault.fired(format!("{} connections are idle", idle.len()));
    fault.end();
    Ok(())
}

fn expect_traffic(lab: &Lab<'_>, application: &Application) {
    let result = application.check().map_err(|error| error.to_string());
    lab.expect(Invariant::Coexistence, result.is_ok(), format!("the application keeps working: {result:?}"));
}
