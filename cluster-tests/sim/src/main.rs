//! The program behind `cargo xtask sim`. The code is in the library, which test builds optimise.

fn main() -> anyhow::Result<()> {
    #[cfg(not(target_os = "linux"))]
    anyhow::bail!("the simulator needs Linux");
    #[cfg(target_os = "linux")]
    skein_sim::main()
}
