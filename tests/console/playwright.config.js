// The settings of Playwright. tests/console/run sets the environment variables.
import { DEADLINE_MS } from "./servers.js";

export default {
  workers: 1,
  retries: 0,
  forbidOnly: true,
  reporter: "list",
  outputDir: `${process.env.KEYSTEAD_TESTS_DATA}/results`,
  timeout: 5 * DEADLINE_MS,
  expect: { timeout: DEADLINE_MS, toPass: { timeout: DEADLINE_MS, intervals: [100, 250] } },
  use: {
    actionTimeout: DEADLINE_MS,
    navigationTimeout: DEADLINE_MS,
    viewport: { width: 1200, height: 800 },
    permissions: ["clipboard-read", "clipboard-write"],
    ignoreHTTPSErrors: true,
    launchOptions: {
      executablePath: process.env.CHROMIUM,
      args: [
        "--disable-gpu",
        // Otherwise Chromium opens each connection twice, because it does not know the CA.
        "--ignore-certificate-errors",
        // The pages of oidc-provider ask for a font from the internet.
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
      ],
    },
  },
};
