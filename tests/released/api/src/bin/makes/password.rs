//! A server whose password has changed twice.

use crate::nodes::{node, steps};
use crate::stores::Maker;
use crate::types::words;
use aidb_released::Failure;
use aidb_released::nodes::take_ports;
use aidb_released::server::contents;

impl Maker<'_> {
    /// A server with the passwords `first` and then `second` in a file. Its ACL file still has `first`. The file got `third` after its end.
    pub fn password(&self) -> Result<(), Failure> {
        const FLAGS: [&str; 4] = ["--requirepass-file", "password", "--aclfile", "users.acl"];
        let _ports = take_ports()?;
        let mut scene = self.scene("server", "password-changed")?;
        std::fs::create_dir(scene.case.join("data"))?;
        std::fs::write(scene.case.join("data/users.acl"), "")?;
        std::fs::write(scene.case.join("flags"), FLAGS.join("\n"))?;
        for (at, password) in ["first", "second"].into_iter().enumerate() {
            scene.write_secret("password", password)?;
            let mut server = scene.start(&[node(".", 0, &[&FLAGS])])?;
            scene.send(&server, steps(at as u64 * 30..at as u64 * 30 + 30))?;
            if at == 0 {
                let mut client = server[0].client()?;
                client.ask(&words("ACL SETUSER default -flushall"))?;
                client.ask(&words("ACL SAVE"))?;
            }
            scene.expect("expected.txt", || contents(&mut server[0].client()?))?;
            server.remove(0).stop()?;
        }
        scene.write_secret("password", "third")?;
        let holds = "AUTH first\t-WRONGPASS\nAUTH second\t-WRONGPASS\nAUTH third\t\"OK\"\n";
        Ok(std::fs::write(scene.case.join("holds.txt"), holds)?)
    }
}
