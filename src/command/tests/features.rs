//! Tests the mark for features that release 0.1.1 has stored without one.

use super::*;
use crate::base::release::Release;
use crate::log::test_env::TestEnv;
use std::path::Path;

fn open_store(env: &TestEnv, compatible_with: Option<Release>) -> Arc<dyn Store> {
    let options = Options { compatible_with, ..Options::default() };
    Arc::new(EngineStore::new(Engine::open_in(env.clone(), Path::new("db"), options).unwrap()))
}

#[test]
fn data_without_its_mark_opens_on_a_full_disk() {
    let env = TestEnv::below();
    let mut former = Client::new(open_store(&env, Some(Release::V0_1_1)));
    former.run_all("XADD x 1 a 1;XGROUP CREATE x g 0;XREADGROUP GROUP g c STREAMS x >;XNACK x g FAIL IDS 1 1");
    drop(former);

    let store = open_store(&env, None);
    env.fill_at(env.writes()..u64::MAX);
    let writes = env.writes();
    let mut client = Client::new(store);
    assert!(env.writes() > writes, "the open has tried to write the mark");
    assert_eq!(client.run_all("XLEN x").trim(), ":1");
}
