// Run by .ci/open-reports.
import { openReport } from "./browser.mjs";

const [executablePath, ...files] = process.argv.slice(2);
for (const file of files) await openReport(executablePath, file);
