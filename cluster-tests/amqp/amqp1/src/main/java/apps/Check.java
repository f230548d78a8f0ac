package apps;

import java.util.Objects;

/** Assertions. Waits have no limits of their own: the runner ends an application that takes too long. */
final class Check {
    interface Work {
        void run() throws Exception;
    }

    /** Runs the work and exits, although a client's threads may still be running. */
    static void exitAfter(Work work) {
        try {
            work.run();
        } catch (Exception | AssertionError error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
        System.exit(0);
    }

    static void equal(String subject, Object expected, Object found) {
        if (!Objects.deepEquals(expected, found)) {
            throw new AssertionError(subject + ": expected " + expected + ", found " + found);
        }
        System.out.println("ok: " + subject);
    }

    /** The work must fail, with a message that matches the pattern in any case. */
    static void refused(String subject, String pattern, Work work) {
        try {
            work.run();
        } catch (Exception error) {
            equal(subject + " fails with " + error, true, error.toString().matches("(?is).*(" + pattern + ").*"));
            return;
        }
        throw new AssertionError(subject + " was not refused");
    }
}
